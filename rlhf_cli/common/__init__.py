"""What every layer uses: atomic files, messages and warnings, statistics, and importing the user's code.

They import nothing of ours but errors.py. Start at notices.py, which has the table of all warnings.
"""
