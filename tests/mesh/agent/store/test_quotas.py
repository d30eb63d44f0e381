"""Parsing of --quota, and the order of eviction under quotas."""

import random

import pytest

from kvmesh.agent.store.eviction import IDLE_S
from kvmesh.agent.store.retention import Keep
from kvmesh.base.errors import SettingsError
from kvmesh.config.settings import parse_disk
from kvmesh.keys.descriptions import tag_of
from kvmesh.keys.quotas import parse_quotas
from tests.mesh.agent.store.tenant_memory import Memory
from tests.mesh.cli.fakes import Cli


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (["a=101%"], "at most 100%"),
        (["a=60%", "b=60%"], "add up to 120%"),
        (["a=1%", "a=2%"], "has a quota already"),
        (["a=1%", f"tag:{tag_of('a')}=2%"], "has a quota already"),
        (["1%", "2%"], "other tenants have a quota already"),
        *(
            ([text], "write NAME=PERCENT%")
            for text in ("a", "a=", "a=10", "a=-1%", "a=nan%", "=1%", "a\n=1%", "\udc80=1%")
        ),
    ],
)
def test_an_invalid_quota_is_refused(given, said):
    with pytest.raises(SettingsError, match=said):
        parse_quotas(given)


def test_quota_salt_is_never_exposed_as_a_tenant_name_or_in_errors():
    assert parse_quotas(["secret=10%"], by_salt=True).names == {}
    for given in (["secret=200%"], ["secret"], ["secret=1%", "secret=1%"]):
        with pytest.raises(SettingsError, match="--quota number") as caught:
            parse_quotas(given, by_salt=True)
        assert "secret" not in str(caught.value)


def test_unlisted_tenants_get_the_remaining_share_unless_a_default_is_given():
    assert parse_quotas([]) is None
    assert parse_quotas(["a=b=70%", "c=10.5%"]).other_share == pytest.approx(0.195)
    assert parse_quotas(["a=b=70%", "5%"]) == ({tag_of("a=b"): 0.7}, 0.05, {tag_of("a=b"): "a=b"})


def test_over_quota_tenant_uses_free_space_then_evicts_its_own_chunks():
    memory = Memory("flood=10%")
    memory.put("quiet", 12)
    memory.flood()
    assert memory.held() == {"quiet": 12, "flood": 8}
    memory.put("quiet", 5)
    assert memory.held() == {"quiet": 17, "flood": 3}


def test_a_put_over_the_quota_is_not_refused():
    memory = Memory("0%")
    memory.flood()
    memory.put("big", 20)
    assert memory.held() == {"big": 20}


def test_idle_tenant_loses_its_quota_protection():
    memory = Memory("flood=10%")
    memory.put("quiet", 12)
    memory.now += IDLE_S
    memory.flood()
    assert memory.held() == {"flood": 20}


def test_pinned_and_retained_chunks_of_an_over_quota_tenant_are_not_evicted():
    memory = Memory("flood=10%")
    memory.put("flood", 4, pinned=True)
    memory.store.retention.keep(memory.put("flood", 4), Keep(1e9))
    for _ in range(10):
        memory.put("quiet", 2)
    assert memory.held() == {"quiet": 12, "flood": 8}


def test_duplicate_and_demoted_chunks_are_evicted_before_over_quota_chunks():
    memory = Memory("flood=10%")
    lent, finished = memory.put("quiet", 1), memory.put("quiet", 1)
    memory.put("flood", 18)
    memory.order.duplicates.read_by_peer(lent[0])
    memory.order.demote(finished)
    memory.holders = 1
    memory.put("other", 2)
    assert memory.held() == {"flood": 18, "other": 2}


@pytest.mark.parametrize("seed", range(5))
def test_per_tenant_eviction_order_matches_the_global_order(seed):
    rng, memory, chains = random.Random(seed), Memory("a=50%", "20%"), []
    for _ in range(300):
        chains.append(memory.put(rng.choice("abc"), rng.randrange(1, 5)))
        chain = [key for key in rng.choice(chains[-8:]) if memory.store.get(key)]
        match rng.randrange(5):
            case 0:
                memory.store.touch(chain)
            case 1:
                memory.order.read(list(map(memory.store.get, chain)))
            case 2:
                memory.order.demote(chain[::-1])
            case 3:
                memory.store.retention.delete(set(chain))
            case _:
                memory.store.retention.keep(chain[:1], Keep(1e9))
        for name in memory.store.space_bytes:
            own = [chunk for chunk in memory.order._policy.victims() if chunk.space_id == name]
            assert list(memory.order.quotas.tenant_of(name).order.victims()) == own


@pytest.mark.parametrize("where", ["flag", "variable", "file"])
@pytest.mark.parametrize("text", ["a,b = 90%, my batch=10 %", "a,b=90%,my batch=10%,"])
def test_quota_parser_accepts_common_spellings(capsys, monkeypatch, tmp_path, text, where):
    cli, started = Cli(capsys, monkeypatch), []
    monkeypatch.setattr(
        "kvmesh.cli.flags.node_flags.OutputFlags.run", lambda _, __, settings: started.append(settings) or 0
    )
    monkeypatch.setenv("KVMESH_QUOTA", text if where == "variable" else "")
    (tmp_path / "file").write_text(f'quota = "{text}"' * (where == "file"))
    assert cli("agent", f"--config={tmp_path}/file", *["--quota", text] * (where == "flag")).code == 0
    assert str(parse_quotas(started[0].quotas)) == "a,b 90%, my batch 10%, each other 0%"


def test_two_quotas_or_disks_in_one_value_are_rejected():
    for parse, text in ((parse_quotas, ["chat=90% batch=10%"]), (parse_disk, "/a:1GiB, /b:1GiB")):
        with pytest.raises(SettingsError):
            parse(text)
    assert parse_disk(" /a : 1GiB") == parse_disk("/a:1GiB")
