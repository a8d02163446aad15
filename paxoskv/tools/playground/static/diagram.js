// The space-time diagram: a lane for each node, time from left to right, an arrow for each message.

export const LANES = ["X", "A", "B", "C", "Y"];

// The least time between two events of a lane, where a message takes at least 1.
const GAP = { proposer: 0.3, acceptor: 1.3 };

// Lengths are in sixteenths of a rem, so the diagram grows with the text.
const UNIT = { least: 32, most: 104 }; // of time
const MARGIN = { left: 48, right: 42, top: 28 };
const MAX_LABEL = 12; // characters
const LETTER = 7.8; // the mean width of a character of a label, in a wide font

const WORDS = { done: "done", stop: "error", crash: "crash", restart: "restart" };
const CROSS = "M-4 -4L4 4M-4 4L4 -4";
const BAR = "M0 -8V8";
const SHAPES = { refusal: "M0 -8L8 0L0 8L-8 0Z", lost: CROSS, crash: BAR, restart: BAR };

function add(parent, tag, attributes, text = "") {
  const child = document.createElementNS(parent.namespaceURI, tag);
  for (const [name, value] of Object.entries(attributes)) child.setAttribute(name, value ?? "");
  child.textContent = text;
  return parent.appendChild(child);
}

function short(quoted) {
  const letters = [...quoted];
  return letters.length > MAX_LABEL ? `${letters.slice(0, MAX_LABEL - 3).join("")}…”` : quoted;
}

/** Return the lines of a step's label. Each has a text, and may have a class and an owner. */
function label(view, causes, index) {
  const { kind } = view.steps[index];
  const cause = causes.get(index);
  const sent = view.messages.find((each) => each.sent === index);
  if (kind in WORDS) return [{ text: WORDS[kind] }];
  if (kind === "refusal") return [{ text: cause.ballot }];
  if (kind === "vote") return [{ text: short(cause.proposal.value) }];
  if (kind === "promise") {
    const vote = sent.reported;
    const text = vote ? `voted ${short(vote.value)} at ${vote.ballot}` : "no vote";
    return [{ text: cause.ballot }, { text, className: "report", owner: vote?.owner }];
  }
  if (kind !== "send") return [];
  const value = sent.proposal ? [{ text: short(sent.proposal.value) }] : [];
  return [{ text: `${sent.kind} ${sent.ballot}` }, ...value];
}

/** Return the time of each step. Steps keep their order, but independent ones may share a time. */
function times(view, causes, labels) {
  const result = [];
  const last = {}; // by lane: the time of its last event
  const labelled = {}; // and the time at which its last label ends
  let now = 0;
  const after = (time, gap) => (now = Math.max(now, (time ?? -gap) + gap));
  view.steps.forEach(({ node }, index) => {
    if (node) {
      after(last[node], node in view.proposers ? GAP.proposer : GAP.acceptor);
      after(result[causes.get(index)?.sent], 1);
      if (labels[index].length) {
        const letters = Math.max(...labels[index].map(({ text }) => text.length));
        const half = ((letters + 2) * LETTER) / 2 / UNIT.least;
        labelled[node] = after(labelled[node], half) + half;
      }
      last[node] = now;
    }
    result.push(now);
  });
  return result;
}

/** Draw a view. What belongs to the steps from `firstNew` on fades in, in the order of time. */
export function draw(svg, view, firstNew) {
  const frame = svg.parentElement;
  const scale = parseFloat(getComputedStyle(document.documentElement).fontSize) / 16;
  const causes = new Map(view.messages.map((each) => [each.arrived, each]));
  const labels = view.steps.map((_, index) => label(view, causes, index));
  const time = times(view, causes, labels);
  const end = (time.at(-1) ?? 0) + (view.messages.some((each) => each.name) ? 1 : 0);
  const room = frame.clientWidth / scale - MARGIN.left - MARGIN.right;
  const unit = Math.min(Math.max(room / end, UNIT.least), UNIT.most);
  const width = MARGIN.left + Math.max(room, end * unit) + MARGIN.right;
  const height = frame.offsetHeight / scale;
  const lane = (height - MARGIN.top) / LANES.length;
  const picture = {
    ...{ svg, view, causes, labels, unit, width, height, lane },
    x: (step) => MARGIN.left + (time[step] ?? end) * unit,
    y: (node) => MARGIN.top + (LANES.indexOf(node) + 0.5) * lane,
    group(step, className, owner) {
      const group = add(svg, "g", { class: className, "data-owner": owner });
      if (step >= firstNew) {
        group.classList.add("new");
        group.style.animationDelay = `${Math.min(2, (time[step] - time[firstNew]) * 0.2)}s`;
      }
      return group;
    },
  };
  svg.replaceChildren();
  svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
  svg.setAttribute("width", Math.floor(width * scale));
  svg.setAttribute("height", height * scale);
  add(svg, "text", { x: 32, y: 18 }, "time →");
  drawChosen(picture);
  const { hidden, differs } = view.guide;
  for (const node of LANES) if (!hidden.includes(node)) drawLane(picture, node);
  for (const each of view.messages) if (!hidden.includes(each.receiver)) drawMessage(picture, each);
  view.steps.forEach((step, index) => step.node && drawEvent(picture, step, index));
  frame.scrollLeft = frame.scrollWidth;
  if (differs === null) return;
  drawDifference(picture, differs);
  if (firstNew < time.length) return; // the learner has played on, and wants to see the new move
  frame.scrollLeft = picture.x(differs) * scale - frame.clientWidth / 2;
}

/** Ring the first move that a broken rule had made different. */
function drawDifference({ view, x, y, group }, step) {
  const mark = group(step, "differs");
  mark.setAttribute("transform", `translate(${x(step)} ${y(view.steps[step].node)})`);
  add(mark, "circle", { r: 13 });
  add(mark, "text", { x: 17, y: 5 }, `move ${step + 1}`);
}

/** Mark the moment at which a value is chosen with a band, and a flag above it. */
function drawChosen({ view, width, height, x, group }) {
  let limit = width - 4; // a flag moves to the left of this, so that none covers another
  for (const [index, { step, value }] of [...view.chosen.entries()].reverse()) {
    const mark = group(step, index ? "chosen again" : "chosen");
    add(mark, "rect", { class: "band", x: x(step) - 12, y: 14, width: 24, height });
    const text = add(mark, "text", { y: 20 }, `${short(value)} is chosen${index ? " too" : ""}`);
    const size = text.getComputedTextLength() + 20;
    const left = Math.min(x(step) - size / 2, limit - size);
    text.setAttribute("x", left + size / 2);
    text.before(add(mark, "rect", { x: left, y: 4, width: size, height: 22, rx: 11 }));
    limit = left - 4;
  }
}

/** Draw a lane in pieces, which show when the node is down or backs off. */
function drawLane({ svg, view, width, x, y }, node) {
  let [from, state] = [0, ""];
  const drawUpTo = (to) => {
    add(svg, "path", { class: `lane ${state}`, d: `M${from} ${y(node)}H${to}` });
    if (state === "backoff" && to - from > 110) {
      add(svg, "text", { x: (from + to) / 2 - 12, y: y(node) + (node === "X" ? -10 : 20) }, state);
    }
    from = to;
  };
  view.steps.forEach(({ node: actor, kind }, index) => {
    if (actor !== node || [state, "receive", "lost"].includes(kind)) return;
    drawUpTo(x(index));
    state = kind === "crash" || kind === "backoff" ? kind : "";
  });
  drawUpTo(width);
}

function drawMessage({ view, unit, lane, x, y, group }, message) {
  const { name, sender, receiver, sent, arrived, proposer, kind } = message;
  const fate = name ? "flying" : arrived === null ? "dropped" : "arrived";
  const arrow = group(arrived ?? sent, `message ${fate} ${kind}`, proposer);
  if (name) arrow.dataset.name = name;
  const dx = fate === "dropped" ? 0.7 * unit : x(arrived) - x(sent);
  const dy = y(receiver) - y(sender);
  const [length, angle] = [Math.hypot(dx, dy), (Math.atan2(dy, dx) * 180) / Math.PI];
  arrow.setAttribute("transform", `translate(${x(sent)} ${y(sender)}) rotate(${angle})`);
  if (fate === "dropped") {
    const tip = length * (1 - (0.3 * lane) / Math.abs(dy)); // just short of the receiver's lane
    add(arrow, "path", { d: `M0 0H${tip}` });
    const transform = `translate(${tip}) rotate(${-angle})`;
    add(arrow, "path", { class: "cross", d: CROSS, transform });
  } else {
    const tip = length - (receiver in view.acceptors ? 8 : 5);
    add(arrow, "path", { d: `M0 0H${tip - 5}` });
    add(arrow, "path", { class: "head", d: `M${tip} 0l-9 -3.5v7Z` });
  }
}

function drawEvent({ view, causes, labels, x, y, group }, { node, kind, sentence }, index) {
  const cause = causes.get(index);
  const sent = view.messages.find((each) => each.sent === index);
  const owner = kind === "vote" ? cause.proposal.owner : (cause ?? sent)?.proposer;
  const event = group(index, `event ${kind}`, owner);
  event.setAttribute("transform", `translate(${x(index)} ${y(node)})`);
  add(event, "title", {}, sentence);
  if (kind in SHAPES) add(event, "path", { d: SHAPES[kind] });
  else add(event, "circle", { r: node in view.acceptors ? 6.5 : kind === "receive" ? 2 : 4 });

  const lines = labels[index];
  // A label is on the side that the event's own arrows leave free.
  const isAbove = node === "X" || (node !== "Y" && cause?.sender !== "X");
  const top = isAbove ? -12 - 14 * (lines.length - 1) : node === "Y" ? 18 : 22;
  lines.forEach(({ text, className, owner }, number) => {
    add(event, "text", { y: top + 14 * number, class: className, "data-owner": owner }, text);
  });
}

/** Emphasize the arrow of one message in flight, or of none. */
export function highlight(name) {
  for (const arrow of document.querySelectorAll("#diagram .flying")) {
    arrow.classList.toggle("pointed", arrow.dataset.name === name);
  }
}
