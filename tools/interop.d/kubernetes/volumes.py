"""Projected volumes, which are updated as a kubelet does it: by swapping the symbolic link `..data`."""

import base64
import shutil
import time


def project(sources, namespace, kubelet):
    """The volume's files by path, or None while a required source is missing."""
    files = {}
    for source in sources:
        ((kind, spec),) = source.items()
        objects = kubelet.secrets if kind == "secret" else kubelet.config_maps
        found = objects.get((namespace, spec["name"]))
        if found is None and not spec.get("optional"):
            return None
        data = found["data"] if found else {}
        for item in spec.get("items") or [{"key": it, "path": it} for it in data]:
            if text := data.get(item["key"]):
                files[item["path"]] = base64.b64decode(text) if kind == "secret" else text.encode()
            elif not spec.get("optional"):
                return None
    return files


def swap(directory, files, mode):
    version, link = directory / f"..{time.time_ns()}", directory / "..data"
    for path, content in files.items():
        (version / path).parent.mkdir(parents=True, exist_ok=True)
        (version / path).write_bytes(content)
        (version / path).chmod(mode)
    previous = link.resolve() if link.exists() else None
    (directory / "..data_tmp").symlink_to(version.name)
    (directory / "..data_tmp").rename(link)
    for entry in version.iterdir():
        if not (directory / entry.name).is_symlink():
            (directory / entry.name).symlink_to(f"..data/{entry.name}")
    if previous:
        shutil.rmtree(previous)
