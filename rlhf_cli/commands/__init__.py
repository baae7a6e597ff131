"""The commands that are not stages, such as `status`, `chat`, `report` and `download`; also chains and sweeps.

Each is a module or a package, which cli.py imports only when its command is called, because chat.py loads torch. Start
at status.py for a small one.
"""
