"""What a node needs before it can train. Standard library only: the set-up scripts run it from a bare checkout."""
