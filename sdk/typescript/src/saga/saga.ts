// A saga as the application defines it.

import type { Execution } from "../execution.js";
import { toResponse } from "../http/stored-response.js";
import { Attempt, type SagaEnd, type SagaFunction } from "./attempt.js";

/** With the prefix `saga:` it is the name of a checkpoint, which has 64 bytes. */
const NAME = /^[A-Za-z0-9._-]{1,59}$/;
const SECOND =
  "a request or job runs one saga, once, because a second would share the step keys and the checkpoint of the first: " +
  "run each as a job with a child key, as in client.runSaga(execution.child(name), saga, input)";

/** An operation of several steps, each of which takes effect once, and is undone if a later one is refused. */
export class Saga<Input = unknown> {
  readonly name: string;
  readonly #function: SagaFunction<Input>;

  /**
   * @param name 1 to 59 of `A-Z a-z 0-9 . _ -`. Recovery finds the saga of a key by it.
   * @param run Calls the steps, and returns the response to store. Its input must be JSON.
   */
  constructor(name: string, run: SagaFunction<Input>) {
    if (!NAME.test(name))
      throw new TypeError(`"${name}" is not the name of a saga: write 1 to 59 of A-Z a-z 0-9 . _ -`);
    this.name = name;
    this.#function = run;
  }

  /**
   * Runs or continues the saga within the execution of a request. Send the response as it is: the middleware stores it,
   * or releases the key if the saga is suspended. After a response that leaves earlier, the key lapses.
   *
   * @throws {TypeError} Without an execution. The stage `strict` guarantees one.
   * @throws {Error} If a saga has already begun in this execution.
   */
  async run(execution: Execution | undefined, input: Input): Promise<Response> {
    if (!execution) throw new TypeError(`the saga ${this.name} needs a protected request: use the stage strict`);
    if (execution.saga) throw new Error(SECOND);
    // A handler may stop waiting for the saga. Stored, its response would end the key with half of the steps done.
    execution.setDisposition("lapses", execution.chosen);
    const { status, response } = await this.attempt(execution, input);
    execution.setDisposition(status === "suspended" ? "released" : "stored");
    return toResponse(response, response.body);
  }

  /** @internal */
  async attempt(execution: Execution, input: Input): Promise<SagaEnd> {
    execution.saga = "running";
    const end = await new Attempt(execution, this.name).run(this.#function, input);
    execution.saga = end.status === "suspended" ? "suspended" : "finished";
    return end;
  }
}
