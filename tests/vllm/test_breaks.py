"""The prefix-cache breaks that the router reports, checked against the ``cached_tokens`` of a real vLLM server."""

from random import Random

from benchmarks.serving.model import tiny_model
from kvmesh.client.controller_client import ControllerClient
from tests.mesh.prompts.breaks.clients import said, text, tool
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until
from tests.vllm.fleet import router_of, start
from tests.vllm.servers import Servers

TEMPLATE = """{{ tools | tojson if tools }}
{% for message in messages %}{{ message.role }}:
{% if messages[loop.index:] | selectattr('role', 'eq', 'user') | list %}{{ message.content.split('</think>')[-1] }}
{% else %}{{ message.content }}{% endif %}{% endfor %}assistant:"""
"""As Qwen3's, it drops the thinking before the user's last message."""


def test_router_reports_break_from_dropped_reasoning_and_sort_tools_keeps_hits(tmp_path):
    def ask(messages, **more):
        usage = client.chat.completions.create(model="m", messages=messages, max_tokens=1, **more).usage
        return usage.prompt_tokens, getattr(usage.prompt_tokens_details, "cached_tokens", 0)

    def hits(salt, shuffles):
        rng, messages, tools, cached = Random(0), [], [*map(tool, "abc")], 0
        for turn in range(3):
            messages += [said("assistant", text(rng)), said("user", text(rng))]
            given = tools[turn * shuffles :] + tools[: turn * shuffles]
            cached += ask(messages, tools=given, tool_choice="none", extra_body={"cache_salt": salt})[1]
        return cached

    (tmp_path / "template").write_text(TEMPLATE)
    with Cluster(tmp_path) as cluster, Servers(tmp_path, tiny_model()) as servers:
        agent, rng = cluster.agent("a", memory="1GiB"), Random(1)
        start(servers, agent, "a", f"--chat-template={tmp_path}/template").wait_ready()
        router, client = router_of(cluster, agent, "--sort-tools")
        with client, ControllerClient(router.address) as view:
            wait_until(lambda: view.stats()["router"]["engines"], 30, "it knows the engine")
            orderly, shuffled = hits("orderly", False), hits("shuffled", True)
            chat = [said("user", text(rng, 300)), said("assistant", f"<think>{text(rng, 500)}</think>Looking.")]
            before, _ = ask(chat := [*chat, said("tool", text(rng)) | {"tool_call_id": "1"}])
            _, cached = ask([*chat, said("assistant", "Done."), said("user", "Thanks.")])
            (found,) = wait_until(lambda: view.top()["breaks"], 30, "the break is counted")
    print("cached, orderly and shuffled:", orderly, shuffled, "lost:", before - cached, found)
    assert shuffled >= 0.95 * orderly > 0
    assert found["cause"] == "template_changed"
    assert abs(found["lost_tokens"] - (before - cached)) <= 256
