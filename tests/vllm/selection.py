"""Runs Dynamo's worker selection service over stdin and stdout, since its HTTP port would be open to the network.

    PYTHON selection.py BLOCK_TOKENS EVENTS_URL …

Workers are numbered from 1, in the order of their KV event URLs. Each input line has a prompt's token IDs as JSON. For
each, the program prints a JSON line with the selected worker.
"""

import asyncio
import json
import sys

from dynamo._core import SelectionService


async def main(block_tokens: str, *urls: str) -> None:
    service = SelectionService()
    for number, url in enumerate(urls, 1):
        worker = {"worker_id": number, "endpoint": f"http://worker-{number}", "kv_events_endpoint": url}
        await service.upsert_worker(worker | {"block_size": int(block_tokens)})
    print("ready", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await service.select({"token_ids": json.loads(line)})), flush=True)
    service.shutdown()


asyncio.run(main(*sys.argv[1:]))
