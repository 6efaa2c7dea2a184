"""Installs third-party libraries into the build directory, beside the programs that use them."""

import os
import subprocess
from pathlib import Path


class Unavailable(Exception):
    """A runtime or a package is missing, so the tool exits with 3."""


def install(registry: str, packages: str, home: Path, sources: Path) -> dict[str, str]:
    """Installs packages into `home`, copies the files of `sources` there, and returns the environment.

    The registries `system` (programs) and `php` (files on PHP's include path) only check for them.
    """
    names = packages.split()
    commands = {
        "pip": [
            ["python3", "-m", "venv", "."],
            ["bin/pip", "--quiet", "--disable-pip-version-check", "install", *names],
        ],
        "npm": [
            ["node", "--eval", "assert(parseInt(process.versions.node) >= 26, 'needs Node.js 26')"],
            ["npm", "install", "--silent", "--no-fund", "--no-audit", "--prefix", ".", *names],
        ],
        "system": [["which", *names]],
        "php": [["php", "-r", f"new Redis(); require '{name}';"] for name in names],
    }
    home.mkdir(parents=True, exist_ok=True)
    marker = home / "installed"
    if registry in ("system", "php") or not marker.exists() or marker.read_text() != packages:
        try:
            for command in commands[registry]:
                subprocess.run(command, cwd=home, check=True, stdout=subprocess.DEVNULL)
        except (OSError, subprocess.CalledProcessError) as error:
            raise Unavailable(f"{home.name} cannot be installed: {error}") from error
        marker.write_text(packages)
    for source in sources.iterdir():
        (home / source.name).write_bytes(source.read_bytes())
    return {**os.environ, "PATH": f"{home / 'bin'}:{os.environ['PATH']}", "PYTHONPATH": str(home)}
