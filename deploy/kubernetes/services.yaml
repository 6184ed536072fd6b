# Generated from the Helm chart by deploy/helm/render.sh. See docs/kubernetes.md.
# Gives each pod a stable DNS name for inter-node connections.
apiVersion: v1
kind: Service
metadata:
  name: warrenmq-nodes
spec:
  clusterIP: None
  # A pod becomes ready only after it has reached a majority, so pods must resolve before they are ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: "warrenmq"
  ports:
    - name: cluster
      port: 25672
      targetPort: cluster
---
# The address for clients. It routes only to ready pods.
apiVersion: v1
kind: Service
metadata:
  name: "warrenmq"
  labels:
    app.kubernetes.io/name: "warrenmq"
    app.kubernetes.io/part-of: warrenmq
spec:
  selector:
    app.kubernetes.io/name: "warrenmq"
  ports:
    - name: amqp
      port: 5672
      targetPort: amqp
    - name: management
      port: 15672
      targetPort: management
    - name: prometheus
      port: 15692
      targetPort: prometheus
    - name: stream
      port: 5552
      targetPort: stream
