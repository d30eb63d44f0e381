"""The OpenAI-compatible proxy, which forwards requests and retries them."""
