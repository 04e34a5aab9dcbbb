// Reads many responses over one WebSocket, because a browser allows all its windows only six HTTP connections.
// The other side is apiserver/src/server/handler/streams.rs, which describes the messages.

/** The server closes the socket if a message is larger. */
const MAX_COMMAND_BYTES = 8192;
/** A binary message begins with the number of its stream. */
const ID_BYTES = 4;

/** A request or a stream has failed because of the connection, and not because of the master's answer. */
export class ConnectionError extends Error {
  name = "ConnectionError";
}

/**
 * @typedef {{type: "heartbeat", hasQuorum: boolean}
 *   | {type: "opened", id: number, code: number}
 *   | {type: "ended", id: number, isComplete: boolean}} Notice
 * @typedef {{code: number, body: ReadableStream<BufferSource>}} Answer
 * @typedef {{
 *   begin: (code: number) => void, add: (bytes: BufferSource) => void, end: (error?: unknown) => void,
 * }} Receiver
 */

export class StreamSocket {
  #socket;
  #nextId = 0;
  /** @type {Map<number, Receiver>} */
  #receivers = new Map();

  /** @param {WebSocket} socket @param {(hasQuorum: boolean) => void} onHeartbeat */
  constructor(socket, onHeartbeat) {
    this.#socket = socket;
    socket.onmessage = ({ data }) => {
      if (typeof data !== "string") {
        const id = new DataView(data).getUint32(0);
        this.#receivers.get(id)?.add(new Uint8Array(data, ID_BYTES));
        return;
      }
      /** @type {Notice} */
      const notice = JSON.parse(data);
      if (notice.type === "heartbeat") {
        onHeartbeat(notice.hasQuorum);
      } else if (notice.type === "opened") {
        this.#receivers.get(notice.id)?.begin(notice.code);
      } else if (notice.type === "ended") {
        const error = notice.isComplete ? undefined : new ConnectionError("The stream was interrupted.");
        this.#receivers.get(notice.id)?.end(error);
      }
    };
  }

  /** Whether any stream is open. */
  get isUsed() {
    return this.#receivers.size > 0;
  }

  /**
   * Sends a GET request. Its stream stays open until the response ends or `signal` aborts.
   * @param {string} path @param {string} accept @param {AbortSignal} signal
   * @returns {Promise<Answer>}
   */
  open(path, accept, signal) {
    signal.throwIfAborted();
    const id = this.#nextId++;
    // As for `fetch`, the URL parser escapes the characters that a path must not contain.
    const url = new URL(path, location.origin);
    const command = JSON.stringify({ type: "open", id, path: url.pathname + url.search, accept });
    if (command.length > MAX_COMMAND_BYTES) throw new Error("The request's names or selectors are too long.");

    return new Promise((resolve, reject) => {
      /** @type {ReadableStreamDefaultController<BufferSource>} */
      let writer;
      const body = new ReadableStream({ start: (controller) => void (writer = controller) });
      /** @param {unknown} [error] */
      const end = (error) => {
        this.#receivers.delete(id);
        signal.removeEventListener("abort", cancel);
        if (error) {
          reject(error);
          writer.error(error);
        } else {
          writer.close();
        }
      };
      const cancel = () => {
        this.#send(JSON.stringify({ type: "cancel", id }));
        end(signal.reason);
      };
      signal.addEventListener("abort", cancel);
      this.#receivers.set(id, {
        begin: (code) => resolve({ code, body }),
        add: (bytes) => writer.enqueue(bytes),
        end,
      });
      this.#send(command);
    });
  }

  /** Closes the socket and fails its streams. It does not wait, because a dead master would never reply. */
  close() {
    this.#socket.onmessage = null;
    this.#socket.close();
    for (const receiver of this.#receivers.values()) {
      receiver.end(new ConnectionError("The connection to the master was lost."));
    }
  }

  /** @param {string} command */
  #send(command) {
    if (this.#socket.readyState === WebSocket.OPEN) this.#socket.send(command);
  }
}
