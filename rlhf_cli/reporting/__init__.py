"""What a run shows and writes for its user: metrics, tables, plots and the model card."""
