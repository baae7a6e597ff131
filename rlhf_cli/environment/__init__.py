"""Multi-turn episodes in which a policy calls tools, or is driven by an agent.

It parses tool calls, and runs the user's tools and environments in processes of their own. Start at runner.py.
"""
