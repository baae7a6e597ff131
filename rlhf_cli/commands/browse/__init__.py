"""`rlhf browse`: a local page with the responses that an RL run has stored.

view.py reads the filters from a URL, and index.py finds the groups that match them. page.py puts these into page.html,
and server.py serves it.
"""
