"""`rlhf report`: any set of run directories as one HTML page that needs no other file.

runs.py reads the directories. ranking.py, results.py, gains.py, findings.py, responses.py, chain.py and settings.py
each make a section, and runtime/output/plots.py draws the charts. page.py puts them into page.html, and figures.py into
files.
"""
