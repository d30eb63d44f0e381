"""Quotas and usage by tenant in real agents."""

import json
from dataclasses import replace

import pytest

from kvmesh.agent.provenance.facts import Origin
from kvmesh.agent.usage import tenants
from kvmesh.cli.output.top_tables import By, view_table
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.namespace import salted
from kvmesh.node.web.metrics import exposition_text
from tests.mesh.agent.tiers.support import SPACE, Node, chain

QUIET, FLOOD = (replace(SPACE, tenant=name) for name in ("quiet", "flood"))


def flood(node, prompts=12, space_of=lambda _: FLOOD):
    for seed in range(prompts):
        node.put(chain(seed, 4, space_of(seed)), space_of(seed))


@pytest.mark.parametrize(("quotas", "kept"), [((), 0), (("flood=25%",), 8)])
def test_a_quota_counts_all_salts_of_a_tenant(agents, quotas, kept):
    node, keys = Node(agents, disks=(), quotas=quotas), chain(99, 8, QUIET)
    node.put(keys, QUIET)
    flood(node, space_of=lambda seed: replace(SPACE, tenant=salted("flood", str(seed))))
    assert node.get(keys, QUIET) == kept


def test_a_disk_keeps_its_quotas_after_a_restart(agents):
    node, keys = Node(agents, disks=(24,), memory=8, quotas=("flood=25%",)), chain(99, 8, QUIET)
    node.put(keys, QUIET)
    flood(node, 4)
    node.restart()
    agents.wait_for(lambda: tag_of("quiet") in node.agent.disk.disks[0].index.order.quotas._tenants)
    for seed in range(20, 30):
        node.put(chain(seed, 4, FLOOD), FLOOD)
    assert node.get(keys, QUIET) == 8


@pytest.mark.parametrize("quotas", [(), ("flood=25%",)])
def test_top_and_metrics_show_bytes_evictions_and_hit_rate_by_tenant(agents, quotas):
    node, name = Node(agents, disks=(), quotas=quotas), "flood" if quotas else tag_of("flood")
    flood(node, 6)
    node.mesh.report_request(FLOOD, [chain(5, 4, FLOOD)], prompt_tokens=20, engine_tokens=4, loaded_tokens=11)
    columns, rows = view_table(By.TENANT, node.mesh.top())
    cells = [[column.cell(row) for column in columns] for row in rows]
    assert cells == [[name, "25%" if quotas else "-", "128.0 KiB", "0 B", "8", "20", "75.0%"]]
    text = exposition_text(node.mesh.stats(), {}, "")[0].decode()
    assert f'kvmesh_tenant_evicted_chunks_total{{tenant="{name}"}} 8' in text
    assert f'kvmesh_tenant_prompt_tokens_total{{source="computed",tenant="{name}"}} 5' in text


def test_per_salt_quota_applies_without_exposing_the_salt_in_plaintext(agents):
    node = Node(agents, disks=(), quotas=("s3cret=25%",), quota_by="salt")
    quiet, loud = (replace(SPACE, tenant=salted("", salt)) for salt in ("0ther", "s3cret"))
    node.put(keys := chain(99, 8, quiet), quiet)
    flood(node, space_of=lambda _: loud)
    assert node.get(keys, quiet) == 8
    stats, top = node.mesh.stats(), node.mesh.top()
    shown = json.dumps([stats, top, repr(node.agent.settings)]) + exposition_text(stats, {}, "")[0].decode()
    assert {row["tag"]: row["quota"] for row in top["tenants"]} == {tag_of("0ther"): 0.75, tag_of("s3cret"): 0.25}
    assert "s3cret" not in shown
    assert "0ther" not in shown


def test_many_distinct_salts_keep_tenant_tables_bounded_and_totals_correct():
    table = tenants.Tenants(
        lambda space_id: Origin(space_id, "", "", "", "", space_id.decode()), list, None, by_salt=True
    )
    for number in range(count := 3 * tenants.COUNTED_MAX):
        table.count_request(b"%d" % number, {"computed": 1})
    assert len(table._counted) <= tenants.COUNTED_MAX
    for rows, most in ((table.largest(), tenants.ROWS_MAX), (table.labelled(), tenants.LABELLED_MAX)):
        assert (len(rows), rows[-1].tag) == (most + 1, "other")
        assert sum(row.prompt_tokens["computed"] for row in rows) == count
