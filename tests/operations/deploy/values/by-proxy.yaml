tls:
  byProxy: true
ingress:
  enabled: true
  className: nginx
  host: mq.example.com
  path: /mq
  tlsSecret: public
settings:
  trusted-proxies: 10.0.0.0/8
