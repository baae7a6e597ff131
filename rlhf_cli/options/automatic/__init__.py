"""The values of the options that the user leaves unset. Start with table.py. Nothing here imports torch."""
