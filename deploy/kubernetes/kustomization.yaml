# A cluster of three nodes: kubectl apply -k deploy/kubernetes. See docs/guides/kubernetes.md for prerequisites and customization.
# Change deploy/helm/magpie along with these files: tests/outer/deployment/helm checks that its defaults equal them.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - statefulset.yaml
  - services.yaml
  - disruption-budget.yaml
  - network-policy.yaml
  - backup.yaml
# A change of this file triggers a rolling restart.
configMapGenerator:
  - name: magpie
    files:
      - magpie.toml
