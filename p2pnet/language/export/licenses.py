"""What the usual licences of language models ask of those who use or share one. Sans-I/O.

The sources are section 4 of the Apache License 2.0, 3.1 of the Gemma Terms of Use, 1.b of each
Llama Community License, and 2 to 4 of the Qwen Research License.
"""

from __future__ import annotations

from dataclasses import dataclass

# The Hub refuses a card with any other: huggingface.co/docs/hub/repositories-licenses.
HUB_LICENSES = frozenset({
    "afl-3.0", "agpl-3.0", "apache-2.0", "apple-amlr", "apple-ascl", "artistic-2.0",
    "bigcode-openrail-m", "bigscience-bloom-rail-1.0", "bigscience-openrail-m", "bsd",
    "bsd-2-clause", "bsd-3-clause", "bsd-3-clause-clear", "bsl-1.0", "c-uda", "cc", "cc-by-2.0",
    "cc-by-2.5", "cc-by-3.0", "cc-by-4.0", "cc-by-nc-2.0", "cc-by-nc-3.0", "cc-by-nc-4.0",
    "cc-by-nc-nd-3.0", "cc-by-nc-nd-4.0", "cc-by-nc-sa-2.0", "cc-by-nc-sa-3.0", "cc-by-nc-sa-4.0",
    "cc-by-nd-4.0", "cc-by-sa-3.0", "cc-by-sa-4.0", "cc0-1.0", "cdla-permissive-1.0",
    "cdla-permissive-2.0", "cdla-sharing-1.0", "creativeml-openrail-m", "deepfloyd-if-license",
    "ecl-2.0", "epl-1.0", "epl-2.0", "etalab-2.0", "eupl-1.1", "eupl-1.2",
    "fair-noncommercial-research-license", "gemma", "gfdl", "gpl", "gpl-2.0", "gpl-3.0",
    "grok2-community", "h-research", "intel-research", "isc", "lgpl", "lgpl-2.1", "lgpl-3.0",
    "lgpl-lr", "llama2", "llama3", "llama3.1", "llama3.2", "llama3.3", "llama4", "lppl-1.3c", "mit",
    "mpl-2.0", "ms-pl", "ncsa", "odbl", "odc-by", "ofl-1.1", "openmdw-1.0", "openmdw-1.1",
    "openrail", "openrail++", "osl-3.0", "other", "pddl", "postgresql", "unknown", "unlicense",
    "wtfpl", "zlib",
})  # fmt: skip


@dataclass(frozen=True, slots=True)
class LicenseTerms:
    """A summary of one licence.

    Attributes:
        duties: completes "whoever uses or shares the model must".
        notice: the sentence that a notice file must have, if any.
        attribution: what must be displayed with the model, if anything.
        binds: "shares" if it sets no conditions for use alone.
    """

    duties: str
    notice: str = ""
    attribution: str = ""
    binds: str = "uses or shares"


def _llama(model: str, attribution: str = "Built with Llama", name: str = "Llama") -> LicenseTerms:
    return LicenseTerms(
        f'include the licence and the notice file, display "{attribution}", begin a derived '
        f"model's name with \"{name}\", and follow Meta's Acceptable Use Policy",
        f"{model} is licensed under the {model} Community License, Copyright © Meta Platforms, "
        "Inc. All Rights Reserved.",
        attribution,
    )


#: By the Hub's identifiers.
LICENSE_TERMS = {
    "apache-2.0": LicenseTerms(
        "include the licence and any notice file, and state their changes", binds="shares"
    ),
    "gemma": LicenseTerms(
        "include the terms and the notice file, state their changes, and bind all users, also "
        "those of an API, to Google's Prohibited Use Policy",
        "Gemma is provided under and subject to the Gemma Terms of Use found at "
        "ai.google.dev/gemma/terms",
    ),
    "llama2": LicenseTerms(
        "include the licence and the notice file, and follow Meta's Acceptable Use Policy",
        "Llama 2 is licensed under the LLAMA 2 Community License, Copyright (c) Meta Platforms, "
        "Inc. All Rights Reserved.",
    ),
    "llama3": _llama("Meta Llama 3", "Built with Meta Llama 3", "Llama 3"),
    **{f"llama{version}": _llama(f"Llama {version}") for version in ("3.1", "3.2", "3.3", "4")},
    "qwen-research": LicenseTerms(
        "keep to non-commercial research or evaluation; sharing also needs the licence, the notice "
        'file, a statement of changes, and the words "Built with Qwen"',
        "Qwen is licensed under the Qwen RESEARCH LICENSE AGREEMENT, Copyright (c) Alibaba Cloud. "
        "All Rights Reserved.",
        "Built with Qwen",
    ),
}
