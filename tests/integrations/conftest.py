# These import the frameworks, which only the subprocess of test_frameworks.py may do.
collect_ignore_glob = ["check_*.py", "*_runs.py"]
