"""Each node has its own stand-in for /etc/magpie, with the settings that the manual shows."""

from kit import manual


def etc(node):
    return node.directory.with_name(f"{node.name}-etc")


def write_settings(node, *more):
    text = "".join([*manual.blocks("guides/secrets.md", "toml", "Cluster secret"), *more])
    (etc(node) / "magpie.toml").write_text(text.replace("/etc/magpie", str(etc(node))))
