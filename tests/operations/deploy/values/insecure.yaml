replicas: 1
insecure: true
hosts: [mq.example.com]
