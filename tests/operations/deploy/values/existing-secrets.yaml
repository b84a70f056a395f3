tls:
  source: secret
  existingSecret: own-peers
  existingSecretForClients: own-clients
  clientCaSecret: own-client-ca
auth:
  existingSecret: own-tokens
