"""The chart of an application that depends on ours."""

import json
import shutil
import tempfile
from pathlib import Path

import yaml

from deployment.helm.chart import CHART, example, scratch

IMAGE = {"image": {"repository": "magpiemq"}}
# `helm create` gives an application named chat this Service and label. A wrapper named magpie gets these named templates.
APPLICATION = """
{{- define "magpie.name" }}wrapper{{ end }}
{{- define "magpie.labels" }}wrapper: "true"{{ end }}
apiVersion: v1
kind: Service
metadata:
  name: chat
spec:
  selector: {app.kubernetes.io/name: chat, app.kubernetes.io/instance: chat}
---
apiVersion: v1
kind: Pod
metadata:
  name: chat
  labels: {app.kubernetes.io/name: chat, app.kubernetes.io/instance: chat}
  {{- with .Subcharts.magpie }}
  annotations: {broker: {{ include "magpiemq.name" . }}}
  {{- end }}
"""


def application(values, chart=CHART, own_objects=True):
    """Writes a chart with these values. Each of their keys but `global` is an alias of the dependency."""
    home = Path(tempfile.mkdtemp(dir=scratch()))
    shutil.copytree(chart, home / "charts" / "magpie")
    (shown,) = yaml.safe_load(example("Chart.yaml"))["dependencies"]
    shown["version"] = yaml.safe_load((chart / "Chart.yaml").read_text())["version"]
    dependencies = [shown if alias == "magpie" else shown | {"alias": alias, "condition": f"{alias}.enabled"} for alias in values if alias != "global"]
    (home / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": "chat", "version": "1.0.0", "dependencies": dependencies}))
    (home / "values.yaml").write_text(json.dumps(values))
    if own_objects:
        (home / "templates").mkdir()
        (home / "templates" / "application.yaml").write_text(APPLICATION)
    return home
