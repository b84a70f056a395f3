"""Keeps compiled dependencies and installed programs between runs, in a target directory outside the clone.

The repository's own crates are never reused. Cargo judges them by modification time, and so could take the build of
another clone for a current one.
"""

import contextlib
import fcntl
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

# Old versions of dependencies accumulate until the cache exceeds this size and is emptied.
SIZE_MAX_BYTES = 10 << 30

# Each build of a run: its workspace, its target directory within the cache, and its profile.
BUILDS = [
    (".", ".", "dev"),
    (".", ".", "checked"),
    (".", "lint", "dev"),
    ("clients/python", "interop/python-wheel/target", "dev"),
]


def default_location() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "restante-ci"


def toolchain_versions() -> str:
    """Returns the versions without which the cached builds and virtual environments are useless."""
    return subprocess.check_output(["rustc", "--version"], text=True) + f"{sys.base_prefix} {sys.version}\n"


def remove_own_crates(target: Path) -> None:
    for workspace, directory, profile in BUILDS:
        if (target / directory).exists():
            packages = tomllib.loads(Path(workspace, "Cargo.lock").read_text())["package"]
            own = [f"--package={package['name']}" for package in packages if "source" not in package]
            clean = ["cargo", "clean", "--quiet", f"--target-dir={target / directory}", f"--profile={profile}"]
            subprocess.run([*clean, *own], cwd=workspace, check=True)


def size_in_bytes(directory: Path) -> int:
    return int(subprocess.check_output(["du", "-sk", directory]).split()[0]) << 10


@contextlib.contextmanager
def cached_target(
    cache: Path, versions: str, prune: Callable[[Path], None], size_max_bytes: int = SIZE_MAX_BYTES
) -> Iterator[Path | None]:
    """Yields the target directory in `cache`, or None if that is not writable or another run uses it.

    The directory starts empty unless the previous run had the same `versions`, and lived to call `prune` on it.
    """
    target = cache.resolve() / "target"
    stamp = cache / "versions"
    with contextlib.ExitStack() as stack:
        try:
            cache.mkdir(parents=True, exist_ok=True)
            fcntl.flock(stack.enter_context((cache / "lock").open("w")), fcntl.LOCK_EX | fcntl.LOCK_NB)
            is_warm = target.exists() and stamp.exists() and stamp.read_text() == versions
            stamp.unlink(missing_ok=True)
            if target.exists() and not is_warm:
                shutil.rmtree(target)
        except OSError as error:
            reason = "another run uses it" if isinstance(error, BlockingIOError) else error
            print(f"Running without the cache in {cache}: {reason}.")
            yield None
            return

        print(f"The cache in {cache} is {'warm' if is_warm else 'empty'}.")
        yield target

        if not target.exists():
            return
        try:
            prune(target)
            size = size_in_bytes(target)
            print(f"The cache has {size >> 20} MiB, and is emptied above {size_max_bytes >> 20} MiB.")
            if size <= size_max_bytes:
                stamp.write_text(versions)
                return
        except (OSError, ValueError, subprocess.CalledProcessError) as error:
            print(f"Emptying the cache, because it cannot be pruned: {error}")
        shutil.rmtree(target, ignore_errors=True)
