# Generated from the Helm chart by deploy/helm/render.sh. See docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - config.yaml
  - services.yaml
  - statefulset.yaml
  - backup.yaml
images:
  # Replace both values with those of the image that you built from deploy/Dockerfile.
  - name: warrenmq
    newName: warrenmq
    newTag: 0.2.0
