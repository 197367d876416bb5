"""Reads the endpoint, region and credentials for S3 from the standard AWS variables and files.

See docs.aws.amazon.com/sdkref/latest/guide/settings-reference.html. Environment variables take
precedence over the profile (AWS_PROFILE, or `default`) in ~/.aws/config and ~/.aws/credentials.
"""

from __future__ import annotations

import configparser
import os
from pathlib import Path

from p2pnet.errors import UsageError

_KEYS = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")


def s3_settings() -> dict[str, str]:
    """Reads the settings for this process, by obstore's names. Unset ones are omitted.

    Raises:
        UsageError: the profile in AWS_PROFILE does not exist, or has no access keys of its own.
    """
    profile = _profile()

    def from_env(*names: str) -> str:
        return next((value for name in names if (value := os.environ.get(name, ""))), "")

    keys = profile
    if from_env("AWS_ACCESS_KEY_ID"):  # never mix credentials from two sources
        keys = {name: from_env(name.upper()) for name in _KEYS}
    elif os.environ.get("AWS_PROFILE") and "aws_access_key_id" not in profile:
        raise UsageError(
            f"the profile {os.environ['AWS_PROFILE']!r} has no aws_access_key_id: p2pnet reads no "
            "other kind of login; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    endpoint = from_env("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL") or profile.get("endpoint_url")
    settings = {
        "endpoint": endpoint,
        "region": from_env("AWS_REGION", "AWS_DEFAULT_REGION") or profile.get("region"),
        **{name.removeprefix("aws_"): keys.get(name) for name in _KEYS},
    }
    return {name: value for name, value in settings.items() if value}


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
