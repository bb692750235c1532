# A cluster of three nodes. Apply it through the overlay in docs/guides/kubernetes.md#plain-manifests, which sets the image and the memory limit.
# Change deploy/helm/magpie along with these files: tests/outer/deployment/helm checks that its defaults equal them.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - statefulset.yaml
  - services.yaml
  - disruption-budget.yaml
  - network-policy.yaml
  - backup.yaml
# A change of this file makes a ConfigMap with another name. That triggers a rolling restart, and old pods keep their settings.
configMapGenerator:
  - name: magpie
    files:
      - magpie.toml
