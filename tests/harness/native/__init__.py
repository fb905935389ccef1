"""Other builds of the C module: with sanitizers, with coverage, or with planted faults."""

import shlex
import shutil
import subprocess
import sysconfig
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

SOURCE = Path(__file__).parents[3] / "raftoral/convert/fast/c"


def compile_module(folder, *flags, edits=()):
    """Compile a copy of the source, in which each key of ``edits`` is replaced once. Return the module's file."""
    shutil.copytree(SOURCE, folder, dirs_exist_ok=True)
    for old in edits:
        (file,) = [each for each in folder.iterdir() if old in each.read_text()]
        file.write_text(file.read_text().replace(old, edits[old]))
    command = [*shlex.split(sysconfig.get_config_var("LDSHARED")), "-fPIC", *flags]
    command += ["-Wall", "-Wextra", "-Werror", "-isystem", sysconfig.get_path("include")]
    subprocess.run([*command, *folder.glob("*.c"), "-o", folder / "_native.so"], check=True)
    return folder / "_native.so"


def load_module(file):
    """Return such a module, without replacing the installed one."""
    return module_from_spec(spec_from_file_location("other_build._native", file))
