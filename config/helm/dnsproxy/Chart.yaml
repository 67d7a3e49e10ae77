apiVersion: v2
name: dnsproxy
description: Egress policies with DNS names for pods, beside any network plugin that uses netfilter
type: application
version: 0.3.0
appVersion: 0.3.0
