"""The connector for multimodal encoder outputs."""
