"""The web console in Chromium, against a real cluster of three nodes.

The tests share one cluster, which has the data of seed.py, so a test writes below a prefix of its own. Each test starts
with a new tab, 1,440 pixels wide, and fails if the console throws an exception or violates its content security policy.
"""
