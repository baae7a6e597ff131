"""`rlhf download`. Standard library only: data/download.sh runs it before anything is installed."""
