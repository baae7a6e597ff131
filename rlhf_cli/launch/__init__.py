"""Start, watch, restart and stop the processes of a job, on one node or on several, by ssh or Slurm.

Only worker.py, the entry point of a rank, loads torch. Start at job.py.
"""
