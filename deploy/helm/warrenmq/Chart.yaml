apiVersion: v2
name: warrenmq
description: A WarrenMQ cluster with backups and monitoring
type: application
version: 0.2.0
appVersion: 0.2.0
