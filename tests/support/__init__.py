"""Helpers shared by the tests: small runs, synthetic streams and faulty plug-ins.

The fixtures of earlier releases name `deploy_kit` and `user_code`, so these cannot move.
"""
