// A NestJS microservice with manual acks. Its requests are answered through direct reply-to. See frameworks.py.
import "reflect-metadata";
import assert from "node:assert/strict";
import { appendFileSync, existsSync, writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { Controller, Logger, Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { ClientProxyFactory, Ctx, EventPattern, MessagePattern, Payload, Transport } from "@nestjs/microservices";
import { lastValueFrom } from "rxjs";

const options = { urls: [process.env.AMQP_URL], queue: "jobs", persistent: true };

class Jobs {
  async run(name, context) {
    const record = (event) => appendFileSync("journal", `${event} ${name} ${process.env.WORKER}\n`);
    record("start");
    while (existsSync("hold")) await setTimeout(50);
    if (name.startsWith("retry") && !existsSync(name)) {
      writeFileSync(name, "");
      return context.getChannelRef().nack(context.getMessage());
    }
    record("done");
    context.getChannelRef().ack(context.getMessage());
  }

  double(number, context) {
    context.getChannelRef().ack(context.getMessage());
    return 2 * number;
  }
}
class Application {}

// Plain JavaScript has no syntax for decorators.
for (const [method, pattern] of Object.entries({ run: EventPattern, double: MessagePattern })) {
  Payload()(Jobs.prototype, method, 0);
  Ctx()(Jobs.prototype, method, 1);
  pattern(method)(Jobs.prototype, method, Object.getOwnPropertyDescriptor(Jobs.prototype, method));
}
Controller()(Jobs);
Module({ controllers: [Jobs] })(Application);

if (process.argv[2] === "send") {
  Logger.overrideLogger(false);
  const client = ClientProxyFactory.create({ transport: Transport.RMQ, options });
  assert.equal(await lastValueFrom(client.send("double", 21)), 42);
  for await (const name of createInterface({ input: process.stdin })) {
    await lastValueFrom(client.emit("run", name)).then(() => console.log(name), console.error);
  }
} else {
  const service = await NestFactory.createMicroservice(Application, { transport: Transport.RMQ, options: { ...options, noAck: false } });
  await service.listen();
}
