"""The names of pods in a narrow table."""

from kvmesh.cli.output.short_names import without_qualifiers


def test_pod_name_does_not_repeat_its_role():
    names = ["kvmesh-controller-564b4b4b87-kw89q-controller", "kvmesh-router-bdbd8bcd5-xngw5-router", "node-1-router"]

    assert list(without_qualifiers(names).values()) == [
        "kvmesh-controller-564b4b4b87-kw89q",
        "kvmesh-router-bdbd8bcd5-xngw5",
        "node-1-router",
    ]
