"""`rlhf report`: any set of run directories as one HTML page that needs no other file.

runs.py and stored_responses.py read the directories; brief.py reads less of them, for `rlhf status`.
recommendation.py (from evaluated.py), comparison.py (from ranking.py), results.py, gains.py, curves.py, findings.py,
responses.py, chain.py and settings.py each make a section. legend.py gives each run its color and its checkbox, and
svg.py renders the charts. page.py puts them into page.html, and the charts also into files.
"""
