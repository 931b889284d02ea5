"""Makes Debian packages from programs that are already built, in seconds.

cargo-deb, which makes the released packages, takes minutes to build. This module reads the same `package.metadata.deb` tables, and
inserts the debhelper fragments of which cargo-deb has copies. It leaves out /usr/share and the library dependencies.
"""

import shutil
import subprocess
import tomllib
from pathlib import Path
from typing import Any

FRAGMENTS = Path("/usr/share/debhelper/autoscripts")
# Until 0.3.0, the command was in node/admin.
CRATES = ("node", "mount", "node/cli", "node/admin")
# The fragments for a unit with these options.
UNIT_OPTIONS = {"enable": False, "start": False, "restart-after-upgrade": True}
SCRIPTS = {
    "preinst": [],
    "postinst": ["postinst-systemd-dont-enable", "postinst-systemd-restartnostart"],
    "prerm": ["prerm-systemd-restart"],
    "postrm": ["postrm-systemd-reload-only", "postrm-systemd"],
}


def build(source: Path, programs: Path, output: Path) -> None:
    """Packs the tree `source` with the programs in the directory `programs`."""
    version = tomllib.loads((source / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    for crate in (source / name for name in CRATES if (source / name / "Cargo.toml").exists()):
        package = tomllib.loads((crate / "Cargo.toml").read_text())["package"]
        table = package["metadata"]["deb"]
        name = table.get("name", package["name"])
        tree = output / name
        control = tree / "DEBIAN"
        control.mkdir(parents=True)
        (control / "control").write_text(
            f"Package: {name}\nVersion: {version}\nArchitecture: all\nMaintainer: {table['maintainer']}\nDescription: {name}\n"
        )
        (control / "conffiles").write_text("".join(f"{file}\n" for file in table.get("conf-files", [])))
        add_assets(crate, table["assets"], programs, tree)
        if "systemd-units" in table:
            add_service(crate / table["maintainer-scripts"], table["systemd-units"], tree)
        elif "maintainer-scripts" in table:
            shutil.copytree(crate / table["maintainer-scripts"], control, dirs_exist_ok=True)
        subprocess.run(["dpkg-deb", "-Znone", "--build", tree, output], check=True, stdout=subprocess.DEVNULL)
        shutil.rmtree(tree)


def add_assets(crate: Path, assets: list[list[str]], programs: Path, tree: Path) -> None:
    for origin, place, mode in assets:
        if place.startswith("usr/share/"):
            continue
        name = Path(origin).name
        file = tree / place / name if place.endswith("/") else tree / place
        file.parent.mkdir(parents=True, exist_ok=True)
        if "target/package/" in origin:
            file.symlink_to("../bin/quorumfs-mount")
            continue
        if origin.startswith("target/release/"):
            subprocess.run(["strip", "-o", file, programs / name], check=True)
        else:
            shutil.copyfile(crate / origin, file)
        file.chmod(int(mode, 8))


def add_service(directory: Path, options: dict[str, Any], tree: Path) -> None:
    unit = f"{options.pop('unit-name')}.service"
    assert options == UNIT_OPTIONS, f"{unit} has new options; choose their fragments in {__file__}"
    units = tree / "lib/systemd/system"
    units.mkdir(parents=True)
    names = [name for name in (unit, unit.replace(".service", ".socket")) if (directory / name).exists()]
    for name in names:
        shutil.copyfile(directory / name, units / name)
    for name, fragments in SCRIPTS.items():
        own, script = directory / name, tree / "DEBIAN" / name
        text = own.read_text() if own.exists() else "#!/bin/sh\nset -e\n#DEBHELPER#\n"
        inserted = "".join((FRAGMENTS / fragment).read_text() for fragment in fragments)
        inserted = inserted.replace("#UNITFILE#", unit).replace("#UNITFILES#", " ".join(names)).replace("#RESTART_ACTION#", "try-restart")
        script.write_text(text.replace("#DEBHELPER#", inserted))
        script.chmod(0o755)
