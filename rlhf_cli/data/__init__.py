"""From datasets to batches: `read` files, `parse` formats, `render` chat templates and `prepare` tokens.

It also has the records that generation, rewards and training share. Start at rows.py for a row, and at sample.py for a
generated response.
"""
