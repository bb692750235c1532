// The data of the topic tree: the levels of the sampled topics, with their latest messages and their rates. Its size is bounded.

/** @typedef {Record<string, any>} Sample A topic in a line of `GET /topic-tree`. */

/** Once the tree has this many levels, it ignores new topics. */
export const LEVELS_MAX = 10_000;
/** The last level of a deeper topic holds the rest of its name. */
const DEPTH_MAX = 12;
/** A rate is the average of this many lines of the stream, which are about one second apart. */
const RATE_LINES = 10;
const order = new Intl.Collator('en', { numeric: true });

export class Level {
  /** @type {Map<string, Level>} */
  children = new Map();
  /** @type {Sample | null} The latest message, if this level ends a topic. */
  sample = null;
  /** The topics and the messages of this level and of all levels below it. */
  topics = 0;
  messages = 0;
  /** The messages of each recent line. */
  recent = new Array(RATE_LINES).fill(0);
  #sorted = [];

  /**
   * @param {string} name
   * @param {string[]} path The names from the top down to this level.
   */
  constructor(name, path) {
    this.name = name;
    this.depth = path.length;
    this.topic = path.join('/');
  }

  /** The children by name. */
  sorted() {
    // Children are never removed, so the same number means the same children.
    if (this.#sorted.length !== this.children.size) this.#sorted = [...this.children.values()].sort((one, other) => order.compare(one.name, other.name));
    return this.#sorted;
  }
}

export class Tree {
  root = new Level('', []);
  /** Whether a topic was ignored because of `LEVELS_MAX`. */
  isFull = false;
  #levels = [this.root];
  #intervalsMs = new Array(RATE_LINES).fill(0);
  #slot = 0;

  /** @param {{ interval_ms: number, topics: Sample[] }} line */
  add(line) {
    this.#slot = (this.#slot + 1) % RATE_LINES;
    this.#intervalsMs[this.#slot] = line.interval_ms;
    for (const level of this.#levels) level.recent[this.#slot] = 0;
    for (const sample of line.topics) {
      const path = this.#pathOf(sample.topic);
      if (!path) continue;
      const isNew = path.at(-1).sample === null;
      path.at(-1).sample = sample;
      for (const level of path) {
        level.topics += Number(isNew);
        level.messages += sample.messages;
        level.recent[this.#slot] += sample.messages;
      }
    }
  }

  /**
   * Messages per second. The time comes from the node, so a busy or hidden page does not distort it.
   * @param {Level} level
   */
  rate(level) {
    const seconds = sum(this.#intervalsMs) / 1000;
    return seconds ? sum(level.recent) / seconds : null;
  }

  /**
   * Finds or creates the levels of a topic, from the root on. Returns null if they do not fit.
   * @param {string} topic
   */
  #pathOf(topic) {
    const names = topic.split('/');
    if (names.length > DEPTH_MAX) names.push(names.splice(DEPTH_MAX - 1).join('/'));
    const path = [this.root];
    for (const [at, name] of names.entries()) {
      const { children } = path.at(-1);
      if (!children.has(name)) {
        if (this.#levels.length + names.length - at > LEVELS_MAX) {
          this.isFull = true;
          return null;
        }
        children.set(name, new Level(name, names.slice(0, at + 1)));
        this.#levels.push(children.get(name));
      }
      path.push(children.get(name));
    }
    return path;
  }
}

/** @param {number[]} values */
function sum(values) {
  return values.reduce((total, value) => total + value, 0);
}
