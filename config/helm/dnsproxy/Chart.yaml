apiVersion: v2
name: dnsproxy
description: Egress policies by DNS name for pods, with any network plugin that uses netfilter
type: application
version: 0.15.0
appVersion: 0.15.0
