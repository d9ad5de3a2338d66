// An 80x24 terminal emulator for serial consoles, with the ECMA-48 controls that shells, pagers and editors use.
// It has no colours, and never responds to queries from the guest. Other sequences are parsed and ignored.

const [COLUMNS, ROWS] = [80, 24];
const SCROLLBACK = 1000;
/** Longer escape sequences are discarded. */
const MAX_SEQUENCE = 1024;
/** Matches the text after ESC in an incomplete sequence: CSI, a control string, or any other escape. */
const UNFINISHED = /^(\[[ -?]*|[\]PX^_][^\x07]*|[ -/]+)$/;

const blank = () => Array(COLUMNS).fill(" ");
/** @param {number} number @param {number} limit */
const below = (number, limit) => Math.max(0, Math.min(number, limit - 1));

export class Terminal {
  /** @type {string[][]} */
  #rows = Array.from({ length: ROWS }, blank);
  /** @type {string[]} */
  #earlier = [];
  #row = 0;
  /** Equals COLUMNS after the last column is written; the next character then wraps. */
  #column = 0;
  #saved = [0, 0];
  /** The first and last rows of the scrolling region. */
  #top = 0;
  #bottom = ROWS - 1;
  /** @type {string | null} */
  #sequence = null;

  /** @param {string} text */
  write(text) {
    for (const character of text) {
      if (character === "\x1b") this.#sequence = "";
      else if (this.#sequence === null) this.#print(character);
      else {
        const sequence = this.#sequence + character;
        this.#sequence = UNFINISHED.test(sequence) && sequence.length < MAX_SEQUENCE ? sequence : null;
        if (this.#sequence === null) this.#escape(sequence);
      }
    }
  }

  /** Returns the text before the cursor, the character under it, and the text after it. */
  text() {
    const [rows, column] = [this.#rows.map((row) => row.join("").trimEnd()), below(this.#column, COLUMNS)];
    const own = this.#rows[this.#row];
    const before = [...this.#earlier, ...rows.slice(0, this.#row), own.slice(0, column).join("")];
    return [
      before.join("\n"),
      own[column],
      [
        own
          .slice(column + 1)
          .join("")
          .trimEnd(),
        ...rows.slice(this.#row + 1),
      ].join("\n"),
    ];
  }

  /** @param {string} character */
  #print(character) {
    if (character === "\n") return this.#feed();
    if (character === "\r") return this.#go(this.#row, 0);
    if (character === "\b") return this.#go(this.#row, below(this.#column, COLUMNS) - 1);
    if (character === "\t") return this.#go(this.#row, (this.#column | 7) + 1);
    if (/[\p{Cc}\p{Cf}]/u.test(character)) return;
    if (this.#column === COLUMNS) {
      this.#column = 0;
      this.#feed();
    }
    this.#rows[this.#row][this.#column++] = character;
  }

  /** @param {number} row @param {number} column */
  #go(row, column) {
    [this.#row, this.#column] = [below(row, ROWS), below(column, COLUMNS)];
  }

  #feed() {
    if (this.#row !== this.#bottom) return this.#go(this.#row + 1, this.#column);
    if (this.#top === 0 && this.#earlier.push(this.#rows[0].join("").trimEnd()) > SCROLLBACK) this.#earlier.shift();
    this.#scroll(this.#top, this.#bottom, 1);
  }

  /**
   * Removes one row and inserts a blank row, `times` times.
   * @param {number} dropped @param {number} added @param {number} times
   */
  #scroll(dropped, added, times) {
    for (let left = Math.min(times, ROWS); left > 0; left--) {
      this.#rows.splice(dropped, 1);
      this.#rows.splice(added, 0, blank());
    }
  }

  /** @param {string} sequence */
  #escape(sequence) {
    const [, numbers, letter] = /^\[([\d;]*)([@-~])$/.exec(sequence) ?? [];
    if (letter)
      this.#control(
        letter,
        numbers.split(";").map((number) => Math.min(Number(number), COLUMNS)),
      );
    else if (sequence === "7") this.#saved = [this.#row, this.#column];
    else if (sequence === "8") this.#go(this.#saved[0], this.#saved[1]);
    else if (sequence === "D") this.#feed();
    else if (sequence === "M" && this.#row === this.#top) this.#scroll(this.#bottom, this.#top, 1);
    else if (sequence === "M") this.#go(this.#row - 1, this.#column);
    else if (sequence === "c") this.write("\x1b[r\x1b[2J");
  }

  /** @param {string} letter @param {number[]} numbers */
  #control(letter, [first, second]) {
    const [row, column, times] = [this.#row, below(this.#column, COLUMNS), first || 1];
    const own = this.#rows[row];
    const eraseInRow = () => own.fill(" ", first ? 0 : column, first === 1 ? column + 1 : COLUMNS);
    switch (letter) {
      case "A":
        return this.#go(row - times, column);
      case "B":
        return this.#go(row + times, column);
      case "C":
        return this.#go(row, column + times);
      case "D":
        return this.#go(row, column - times);
      case "G":
        return this.#go(row, times - 1);
      case "d":
        return this.#go(times - 1, column);
      case "H":
      case "f":
        return this.#go(times - 1, (second || 1) - 1);
      case "J":
        this.#rows.slice(first ? 0 : row + 1, first === 1 ? row : ROWS).forEach((other) => other.fill(" "));
        return eraseInRow();
      case "K":
        return eraseInRow();
      case "X":
        return own.fill(" ", column, column + times);
      case "P":
        return own.push(...own.splice(column, times).fill(" "));
      case "@":
        own.splice(column, 0, ...Array(times).fill(" "));
        return own.splice(COLUMNS);
      case "L":
        return this.#scroll(this.#bottom, row, times);
      case "M":
        return this.#scroll(row, this.#bottom, times);
      case "r":
        [this.#top, this.#bottom] = [below(times - 1, ROWS), below((second || ROWS) - 1, ROWS)];
        return this.#go(0, 0);
    }
  }
}
