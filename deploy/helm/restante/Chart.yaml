apiVersion: v2
name: restante
description: A durable, replicated message broker
type: application
# A release sets both from its tag.
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.25.0-0"
keywords: [message-broker, queue, raft]
