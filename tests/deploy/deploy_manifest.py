"""The Kubernetes manifest, and its validation against the schemas."""

import warnings
from pathlib import Path

import yaml

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import kubernetes_validate

MANIFEST = Path(__file__).parents[2] / "deploy" / "kubernetes.yaml"
DOCUMENTS = {document["kind"]: document for document in yaml.safe_load_all(MANIFEST.read_text())}
SET = DOCUMENTS["StatefulSet"]["spec"]
POD = SET["template"]["spec"]


def validate(document: object) -> None:
    """Validate a document against Kubernetes' schema, with unknown fields forbidden."""
    kubernetes_validate.validate(document, kubernetes_validate.latest_version(), strict=True)
