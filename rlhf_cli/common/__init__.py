"""What every layer uses: atomic files, messages and warnings, statistics, and importing the user's code.

None of them knows of stages or models. Start at notices.py, which has the table of all warnings.
"""
