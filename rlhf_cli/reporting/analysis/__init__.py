"""The stored responses of a run, and what they show about its reward. Nothing here imports torch."""
