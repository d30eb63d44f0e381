"""The connector for multimodal encoder outputs.

Its modules:

    connector.py    `MeshEncoderConnector`: vLLM's hooks, in the scheduler and in each worker
    outputs.py      looks up, loads and saves the outputs
    media.py        makes multimodal hashes independent of the model's path; runs in vLLM's API server
"""
