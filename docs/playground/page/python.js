// The page's connection to the worker. Ending the worker stops any computation.

/** The error of requests whose worker was stopped or has failed. */
export class Stopped extends Error {}

export class Python {
  #worker = null;
  #pending = [];
  /** The downloaded fraction while Python loads, and otherwise null. */
  progress = null;

  constructor({ onChange, onFailure }) {
    this.onChange = onChange;
    this.onFailure = onFailure;
  }

  get isBusy() {
    return this.#pending.length > 0;
  }

  /** Sends a request to bridge.py, and starts a worker if there is none. Responses arrive in order. */
  request(...fields) {
    if (!this.#worker) this.#start();
    this.#worker.postMessage(JSON.stringify(fields));
    const response = new Promise((resolve, reject) => this.#pending.push({ resolve, reject }));
    this.onChange();
    return response;
  }

  stop() {
    this.#worker?.terminate();
    this.#worker = this.progress = null;
    for (const { reject } of this.#pending.splice(0)) reject(new Stopped());
    this.onChange();
  }

  #start() {
    const worker = (this.#worker = new Worker("worker.js", { type: "module" }));
    this.progress = 0;
    worker.onerror = ({ message }) => this.onFailure(message ?? "worker.js did not load");
    worker.onmessage = ({ data }) => {
      if (worker !== this.#worker) return;
      if ("failure" in data) this.onFailure(data.failure);
      else if ("response" in data) this.#pending.shift().resolve(JSON.parse(data.response));
      else if (data.isReady) this.progress = null;
      else if (this.progress !== null) this.progress = data.progress;
      this.onChange();
    };
  }
}
