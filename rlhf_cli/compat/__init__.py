"""Code that exists only for the stored runs, the imports and the user code of earlier releases.

Each module converts one old form, and is called where that form is read. Start at release.py;
docs/reference/upgrading.md has the rules for users.
"""
