"""The connector for multimodal encoder outputs.

Its modules:

    connector.py    `MeshEncoderConnector`: vLLM's hooks, in the scheduler and in each worker
    outputs.py      looks up, loads and saves the outputs
"""
