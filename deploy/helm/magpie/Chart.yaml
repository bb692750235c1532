apiVersion: v2
name: magpie
description: MagpieMQ, a clustered MQTT broker
type: application
# Both are the version of the workspace.
version: 0.9.0
appVersion: 0.9.0
# The suffix admits the versions of managed services, such as v1.30.4-eks-a737599.
kubeVersion: ">=1.27.0-0"
keywords: [mqtt, broker]
