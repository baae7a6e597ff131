"""One run of a stage: its session, the options that it derives, and its advice."""
