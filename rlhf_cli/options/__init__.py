"""Every option, and the value that it gets if the user leaves it unset.

schema/ declares each option once, with its default, help and limits; start at schema/stages/. automatic/ has the rules
that choose learning rates, lengths and the like; start at automatic/table.py.
"""
