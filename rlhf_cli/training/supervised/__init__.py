"""What the stages share that train on a fixed dataset."""
