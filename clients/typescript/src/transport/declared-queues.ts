import { hasCode } from "../errors.js";
import type { Destination } from "../message.js";

/** A queue of tasks, which is declared before its first use. */
export interface Declaration {
  /** Resolves when the queue has been declared. */
  ensure(): Promise<void>;
  /** Makes the next `ensure` declare it again. */
  forget(): void;
}

/** The key under which a prepared job has its queue's declaration, so that any client can send it. */
export const DECLARATION = Symbol("declaration");

interface Addressed {
  to: Destination;
  [DECLARATION]?: Declaration;
}

/** The queues of a client's tasks. Every way to send to one of them declares it first. */
export class DeclaredQueues {
  readonly #queues = new Map<string, Declaration>();

  add(queue: string, declaration: Declaration): void {
    if (!this.#queues.has(queue)) this.#queues.set(queue, declaration);
  }

  /** Returns the declarations that these messages need. */
  of(messages: readonly Addressed[]): Declaration[] {
    const found = new Set<Declaration>();
    for (const message of messages) {
      const declaration = message[DECLARATION] ?? this.#queues.get((message.to as { queue: string }).queue);
      if (declaration) found.add(declaration);
    }
    return [...found];
  }

  /** Calls `send` after the declarations, and repeats both once if a queue has been deleted since it was declared. */
  async send<T>(messages: readonly Addressed[], send: () => Promise<T>): Promise<T> {
    const declarations = this.of(messages);
    if (declarations.length === 0) return send();
    const attempt = () => Promise.all(declarations.map((it) => it.ensure())).then(send);
    return attempt().catch((error) => {
      if (!hasCode(error, "no_such_queue")) throw error;
      for (const declaration of declarations) declaration.forget();
      return attempt();
    });
  }
}
