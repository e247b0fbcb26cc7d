"""The contents of the distributions."""

import tarfile
import zipfile

from flit_core import buildapi

import sloop
from harness import REPOSITORY


def test_wheel_from_sdist_has_the_whole_package(tmp_path, monkeypatch):
    project, name = REPOSITORY / "src/python", f"sloopdb-{sloop.__version__}"
    monkeypatch.chdir(project)
    with tarfile.open(tmp_path / buildapi.build_sdist(tmp_path)) as sdist:
        for member in sdist:
            (tmp_path / member.name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / member.name).write_bytes(sdist.extractfile(member).read())
    monkeypatch.chdir(tmp_path / name)
    with zipfile.ZipFile(tmp_path / buildapi.build_wheel(tmp_path)) as wheel:
        modules = {f"sloop/{path.name}" for path in (project / "src/sloop").glob("*.py")}
        assert {path for path in wheel.namelist() if ".dist-info/" not in path} == modules | {"sloop/py.typed"}
        for license_name in ["LICENSE-APACHE", "LICENSE-MIT"]:
            assert wheel.read(f"{name}.dist-info/licenses/{license_name}") == (REPOSITORY / license_name).read_bytes()
        assert b"Requires-Dist" not in wheel.read(f"{name}.dist-info/METADATA")
