"""Evaluations of the policy during a run, and the choice of the policy that becomes its result."""
