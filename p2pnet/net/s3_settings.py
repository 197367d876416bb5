"""Where an object store is and with which keys: AWS's usual variables and files.

docs.aws.amazon.com/sdkref/latest/guide/settings-reference.html. Variables go before the
profile of AWS_PROFILE, or `default`, in ~/.aws/config and ~/.aws/credentials.
"""

from __future__ import annotations

import configparser
import os
from dataclasses import dataclass
from pathlib import Path

from p2pnet.errors import UsageError


@dataclass(frozen=True)
class S3Settings:
    """Empty: not set; then the cloud's own defaults hold."""

    endpoint: str = ""
    region: str = ""
    access_key_id: str = ""
    secret_access_key: str = ""
    session_token: str = ""


def s3_settings() -> S3Settings:
    """Of this process's environment.

    Raises:
        UsageError: the profile of AWS_PROFILE does not exist, or has no keys of its own.
    """
    profile = _profile()

    def said(*names: str) -> str:
        return next((value for name in names if (value := os.environ.get(name, ""))), "")

    keys = profile
    if said("AWS_ACCESS_KEY_ID"):  # never one half from here and one from there
        names = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")
        keys = {name: said(name.upper()) for name in names}
    elif os.environ.get("AWS_PROFILE") and "aws_access_key_id" not in profile:
        raise UsageError(
            f"the profile {os.environ['AWS_PROFILE']!r} has no aws_access_key_id: p2pnet reads no "
            "other kind of login; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    return S3Settings(
        said("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL") or profile.get("endpoint_url", ""),
        said("AWS_REGION", "AWS_DEFAULT_REGION") or profile.get("region", ""),
        keys.get("aws_access_key_id", ""),
        keys.get("aws_secret_access_key", ""),
        keys.get("aws_session_token", ""),
    )


def _profile() -> dict[str, str]:
    name = os.environ.get("AWS_PROFILE", "")
    found: dict[str, str] = {}
    home = Path(os.path.expanduser("~"), ".aws")
    for variable, file, prefix in (
        ("AWS_CONFIG_FILE", "config", "profile "),
        ("AWS_SHARED_CREDENTIALS_FILE", "credentials", ""),
    ):
        path = Path(os.environ.get(variable) or home / file).expanduser()
        parser = configparser.RawConfigParser()
        try:
            parser.read(path, encoding="utf-8-sig")
        except (configparser.Error, UnicodeDecodeError, OSError) as error:
            raise UsageError(f"{path} cannot be read: {' '.join(str(error).split())}") from None
        for section in (name or "default", f"{prefix}{name or 'default'}"):
            if parser.has_section(section):
                found |= dict(parser.items(section))
    if name and not found:
        raise UsageError(f"AWS_PROFILE is {name!r}, which the files in ~/.aws lack")
    return found
