"""`rlhf report`: any set of run directories as one HTML page that needs no other file.

runs.py reads the directories, runtime/output/plots.py draws the charts, page.py makes the tables and the page
(page.html).
"""
