"""The commands that are not stages. A larger one, such as `report`, `browse` or `chain`, has a package of its own.

`cli.py` imports each module only when its command is called, because chat.py loads torch.
"""
