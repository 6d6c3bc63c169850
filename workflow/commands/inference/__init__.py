"""`billow infer`: apply a trained model to a source and publish its predictions.

source ──▶ queue ──changes──▶ actors (transforms, state and model of their boxes) ──▶ ADIOS2
"""
