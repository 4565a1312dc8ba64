"""The metrics that a job reports, compared with independent measurements."""
