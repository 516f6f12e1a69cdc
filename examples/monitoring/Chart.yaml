apiVersion: v2
name: isopod-monitoring
description: Alert rules and a dashboard for Isopod's own metrics, for kube-prometheus-stack
version: 1.0.0
