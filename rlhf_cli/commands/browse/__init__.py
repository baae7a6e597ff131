"""`rlhf browse`: a local page with the responses that a run has stored.

files.py finds them, view.py reads the filters from a URL, and index.py finds the groups that match. page.py puts these
into page.html, and server.py serves it.
"""
