"""Credentials, region and endpoint come from the standard AWS variables and files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from p2pnet.errors import UsageError
from p2pnet.net.s3_settings import s3_settings

CONFIG = """
[default]
region = eu-west-1

[profile lab]
region = us-east-2
endpoint_url = http://minio.lab:9000
"""
CREDENTIALS = """
[default]
aws_access_key_id = A
aws_secret_access_key = B

[lab]
aws_access_key_id = C
aws_secret_access_key = D%1
aws_session_token = E
"""


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".aws").mkdir()


def write(home: Path, config: str = CONFIG, credentials: str = CREDENTIALS) -> None:
    (home / ".aws/config").write_text(config)
    (home / ".aws/credentials").write_text(credentials)


def test_nothing_is_set() -> None:
    assert s3_settings() == {}


def test_a_profile_is_read_from_both_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path)
    assert s3_settings() == {"region": "eu-west-1", "access_key_id": "A", "secret_access_key": "B"}
    monkeypatch.setenv("AWS_PROFILE", "lab")
    assert s3_settings() == {
        "endpoint": "http://minio.lab:9000",
        "region": "us-east-2",
        "access_key_id": "C",
        "secret_access_key": "D%1",
        "session_token": "E",
    }


def test_variables_take_precedence_and_keys_are_never_mixed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path)
    monkeypatch.setenv("AWS_PROFILE", "lab")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "https://a")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "r")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "X")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "Y")
    assert s3_settings() == {
        "endpoint": "https://a",
        "region": "r",
        "access_key_id": "X",
        "secret_access_key": "Y",
    }
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://b")
    assert s3_settings()["endpoint"] == "http://b"


def test_unusable_profile_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, config="[profile sso]\nsso_session = x\n")
    monkeypatch.setenv("AWS_PROFILE", "sso")
    with pytest.raises(UsageError, match="'sso' has no aws_access_key_id"):
        s3_settings()
    monkeypatch.setenv("AWS_PROFILE", "another")
    with pytest.raises(UsageError, match="AWS_PROFILE is 'another', which"):
        s3_settings()
    (tmp_path / ".aws/config").write_text("no section\n")
    with pytest.raises(UsageError, match="config cannot be read: File contains no section"):
        s3_settings()
