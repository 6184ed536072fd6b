# Generated from the Helm chart by deploy/helm/render.sh. See docs/kubernetes.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: "warrenmq"
data:
  warrenmq.conf: |
    cluster_name = warrenmq
    cluster_formation.peer_discovery_backend = k8s
    # Must equal the StatefulSet's replicas. A first pod with an empty volume then looks for the others.
    cluster_formation.target_cluster_size_hint = 3
    # The readiness probe uses this port.
    management.tcp.port = 15672
    disk_free_limit.absolute = 2GB
