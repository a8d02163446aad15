// The controls. All state is in the fragment of the URL; the server says what it leads to.

import { LANES, draw, highlight } from "./diagram.js";

const MOVE_MS = 900; // between two moves of automatic play
const READING_MS = 3000; // after a part of a lesson
const FIRST_LESSON = "lesson=why"; // for a URL that names no situation
const FREE_PLAY = "free"; // the name in a URL of the empty situation: no lesson, and no moves

const $ = (selector, parent = document) => parent.querySelector(selector);
const clone = (template) => $(template).content.firstElementChild.cloneNode(true);

let situation = new URLSearchParams(); // the last one that the server has accepted
let view = null; // what the server has made of it
let queue = Promise.resolve(); // ends when all actions so far are done
let pending = 0; // the number of actions in the queue
let playing = false;
let timer = 0;

// --- going to a situation ------------------------------------------------------------------

/**
 * Run an action once all earlier ones are done. Two quick presses of "Next" must go two steps, so
 * the second has to see the view that the first leads to. Every change of the view goes this way.
 */
function enqueue(action) {
  pending++;
  document.body.ariaBusy = "true";
  queue = queue
    .then(action)
    .catch(reportError)
    .then(() => (document.body.ariaBusy = String(--pending > 0)));
}

/** Show a situation, or else say why not. `record` names the method that puts it in the URL. */
async function load(fragment, record) {
  clearTimeout(timer);
  let answer, problem;
  try {
    const response = await fetch("replay", { method: "POST", body: fragment });
    if (response.ok) answer = await response.json();
    else problem = await response.text();
  } catch {
    problem = "The server does not answer. Run “paxoskv playground” again; no move is lost.";
  }
  if (answer) {
    if (record) history[record](null, "", `#${fragment || FREE_PLAY}`);
    situation = new URLSearchParams(fragment);
    render(answer);
  } else if (!view && fragment) {
    await load(""); // a bad link still leads to a page that works
  }
  $("#problem").textContent = problem ?? "";
  $("#problem").hidden = !problem;
  setPlaying(playing && !problem);
}

function change(fields, record = "replaceState") {
  const next = new URLSearchParams(situation);
  for (const [key, value] of Object.entries(fields)) {
    if (value) next.set(key, value);
    else next.delete(key);
  }
  return load(String(next), record);
}

function setMoves(moves, record) {
  playing = false;
  return change({ moves: moves.join(".") }, record);
}

/** Make a button's move, unless an earlier press has made it impossible. */
function make({ move, message, prefix }) {
  // A message is found by its index, because its name changes when an older one is delivered.
  if (message) move = prefix + view.messages[message]?.name;
  if (view.possible.includes(move)) return setMoves([...view.moves, move]);
}

function open(fragment, record) {
  playing = false;
  return load(fragment, record);
}

function situationOf(url) {
  const fragment = new URL(url).hash.slice(1);
  return fragment === FREE_PLAY ? "" : fragment || FIRST_LESSON;
}

// --- lessons and automatic play ------------------------------------------------------------

const onPath = () => view.guide.followed === view.moves.length;
const scheduled = () => (onPath() ? view.guide.schedule[view.moves.length] : undefined);

/** Return whether "Back" and "Next" are shown. A broken rule begins as a puzzle, without them. */
function isGuided() {
  const { schedule, followed } = view.guide;
  return situation.has("broken") ? onPath() && followed > 0 : schedule.length > 0;
}

function automaticMove() {
  if (onPath() && view.guide.schedule.length) return scheduled();
  return view.automatic[Math.floor(Math.random() * view.automatic.length)];
}

function setPlaying(wanted, delay) {
  clearTimeout(timer);
  const move = wanted && automaticMove();
  playing = Boolean(move);
  $("#play").textContent = playing ? "Pause" : "Play";
  if (!playing) return;
  const isReading = onPath() && view.moves.length && view.guide.ends.includes(view.moves.length);
  const [shown, moves] = [view, [...view.moves, move].join(".")];
  const step = () => playing && view === shown && change({ moves });
  timer = setTimeout(() => enqueue(step), delay ?? (isReading ? READING_MS : MOVE_MS));
}

function next() {
  const { ends, schedule, followed } = view.guide;
  if (scheduled()) return setMoves(schedule.slice(0, ends.find((end) => end > followed)));
}

function back() {
  const { ends, schedule, followed } = view.guide;
  if (!isGuided() || !view.moves.length) return;
  return setMoves(schedule.slice(0, onPath() ? ends.findLast((end) => end < followed) : followed));
}

/** Return the index of the first move of the last step: a part of the lesson, or a single move. */
function lastStep() {
  const { ends, followed } = view.guide;
  const isAtEnd = onPath() && ends.includes(followed);
  return isAtEnd ? (ends.findLast((end) => end < followed) ?? 0) : view.moves.length - 1;
}

// --- showing a view ------------------------------------------------------------------------

function element(tag, text, className = "") {
  return Object.assign(document.createElement(tag), { textContent: text, className });
}

function render(answer) {
  const focused = document.activeElement;
  const area = focused.closest("[data-focus]");
  const row = [...$("#flight").children].indexOf(focused.closest("li"));
  const known = view?.moves.every((move, index) => move === answer.moves[index]);
  const firstNew = known ? view.moves.length : answer.moves.length;
  if (!view) buildMenu(answer);
  view = answer;
  renderGuide();
  LANES.forEach(renderNode);
  $("#flight").replaceChildren(...view.messages.filter(isListed).map(messageRow));
  $("#verdict").replaceChildren(element("b", view.verdict[0]), ` ${view.verdict[1]}`);
  $("#verdict").dataset.chosen = view.chosen.length;
  $("#log").replaceChildren(...view.steps.map(logEntry));
  $("#spoken").textContent = view.steps.slice(lastStep()).map((step) => step.sentence).join(" ");
  $("#undo").disabled = $("#reset").disabled = !view.moves.length;
  $("#play").disabled = !automaticMove();
  showLatest(firstNew);

  // If the focused button is gone, the keyboard goes on from the nearest one.
  if (!area || (focused.offsetParent && !focused.disabled)) return;
  const rows = [...area.querySelectorAll(".deliver")];
  const usable = [...area.querySelectorAll("button:enabled")].filter((each) => each.offsetParent);
  const primary = usable.find((each) => each.matches(".primary"));
  (rows[row] ?? rows.at(-1) ?? primary ?? usable[0] ?? $("#undo")).focus({ preventScroll: true });
}

const isListed = ({ name, receiver }) => name && !view.guide.hidden.includes(receiver);

function logEntry({ sentence }, index) {
  const entry = element("li", sentence, index >= lastStep() ? "latest" : "");
  entry.classList.toggle("differs", index === view.guide.differs);
  return entry;
}

function showLatest(firstNew = Infinity) {
  const log = $("#log");
  const latest = [...log.querySelectorAll(".latest")];
  const needed = latest.reduce((sum, entry) => sum + entry.getBoundingClientRect().height, 0);
  log.style.setProperty("--needed", `${Math.ceil(needed)}px`);
  const marked = firstNew >= view.moves.length && $(".differs", log);
  const middle = (entry) => entry.offsetTop - (log.clientHeight - entry.offsetHeight) / 2;
  log.scrollTop = marked ? middle(marked) : log.scrollHeight;
  draw($("#diagram"), view, firstNew);
}

function buildMenu({ lessons, rules }) {
  const links = [["", "Free play"], ...Object.entries(lessons)];
  for (const [name, title] of links) {
    const href = name ? `#lesson=${name}` : `#${FREE_PLAY}`;
    const link = Object.assign(element("a", title), { href });
    $("#lessons").append(link);
  }
  for (const [name, title] of Object.entries(rules)) $("#rules").add(new Option(title, name));
}

function renderGuide() {
  const { title, text, ends, followed, part, parts, onward, intact } = view.guide;
  const broken = situation.get("broken") ?? "";
  for (const link of $("#lessons").children) {
    link.ariaCurrent = link.textContent === title ? "page" : null;
  }
  $("#rules").value = broken;
  document.body.classList.toggle("broken", Boolean(broken));
  $("#title").replaceChildren(broken ? `Broken rule: ${title}` : title);
  if (part && onPath()) $("#title").append(element("small", `${part} of ${parts}`));
  $("#text").textContent = text;
  $("#text").classList.toggle("past", part > 0 && onPath() && !ends.includes(followed));
  $("#back").hidden = !isGuided();
  $("#back").disabled = !view.moves.length;
  $("#onward").hidden = !onward;
  $("#onward").textContent = onward?.label ?? "";
  $("#next").hidden = !isGuided() || Boolean(intact || onward);
  $("#next").disabled = !scheduled();
  $("#show").hidden = !broken || Boolean(intact);
  $("#show").classList.toggle("primary", !isGuided());
  $("#intact").hidden = !intact;
}

function buildNode(name) {
  const isProposer = name === "X" || name === "Y";
  const node = Object.assign(clone(isProposer ? "#proposer" : "#acceptor"), { id: name });
  node.ariaLabel = `${isProposer ? "Proposer" : "Acceptor"} ${name}`;
  $(".name", node).textContent = name;
  for (const button of node.querySelectorAll("button")) {
    button.dataset.move = `${button.dataset.verb}-${name}`;
  }
  if (isProposer) {
    node.dataset.owner = name;
    $("input", node).ariaLabel = `The value of ${name}`;
    $("input", node).oninput = ({ target: { value } }) => enqueue(() => change({ [name]: value }));
  }
  $("#nodes").append(node);
  $("#lanes").append(element("b", name));
}

function renderNode(name) {
  const node = $(`#${name}`);
  const isDown = view.down.includes(name);
  const { proposers, acceptors } = view;
  node.classList.toggle("down", isDown);
  node.classList.toggle("unseen", view.guide.hidden.includes(name));
  const role = acceptors[name] ? "acceptor" : proposers[name].reads ? "reader" : "proposer";
  $(".role", node).textContent = isDown && acceptors[name] ? `${role}, down` : role;
  for (const button of node.querySelectorAll("button")) {
    button.hidden = !view.possible.includes(button.dataset.move);
    hint(button);
  }
  if (acceptors[name]) {
    const { promise, vote } = acceptors[name];
    $(".promised", node).replaceChildren(promise ? owned(promise.ballot, promise) : "none");
    const voted = vote ? [owned(vote.value, vote), ` at ${vote.ballot}`] : ["none"];
    $(".voted", node).replaceChildren(...voted);
    return;
  }
  const input = $("input", node);
  $(".status", node).textContent = isDown ? "down" : proposers[name].status;
  input.hidden = proposers[name].reads;
  input.disabled = view.messages.some((each) => each.sender === name);
  input.placeholder = view.values[name];
  if (input !== document.activeElement) input.value = view.values[name];
}

function owned(text, { owner }) {
  const bold = element("b", text);
  bold.dataset.owner = owner;
  return bold;
}

/** Mark the button of the lesson's next move. A broken rule is a puzzle, and gets no hints. */
function hint(button) {
  button.classList.toggle("hint", !situation.has("broken") && button.dataset.move === scheduled());
}

function messageRow(message) {
  const { name, sender, receiver, kind, ballot, detail } = message;
  const row = clone("#message");
  row.dataset.owner = message.proposer;
  row.dataset.kind = kind;
  $(".route", row).textContent = `${sender} → ${receiver}`;
  $("b", row).textContent = `${kind} ${ballot}`;
  $("small", row).textContent = detail;
  const verbs = { deliver: "", drop: "drop-", duplicate: "duplicate-" };
  for (const [verb, prefix] of Object.entries(verbs)) {
    const button = $(`.${verb}`, row);
    const index = view.messages.indexOf(message);
    Object.assign(button.dataset, { move: prefix + name, message: index, prefix });
    button.ariaLabel = `${verb} ${kind} ${ballot} from ${sender} to ${receiver} ${detail}`;
    hint(button);
  }
  for (const type of ["pointerenter", "focusin"]) row.addEventListener(type, () => highlight(name));
  for (const type of ["pointerleave", "focusout"]) row.addEventListener(type, () => highlight());
  return row;
}

// --- input ---------------------------------------------------------------------------------

LANES.forEach(buildNode);

function onClick(selector, action) {
  $(selector).onclick = () => enqueue(action);
}

$("main").onclick = (event) => {
  const button = event.target.closest("button[data-move]");
  if (button) enqueue(() => make(button.dataset));
};
onClick("#undo", () => setMoves(view.moves.slice(0, -1)));
onClick("#play", () => setPlaying(!playing, 0));
onClick("#next", next);
onClick("#back", back);

// These discard moves, so the browser's history keeps what was there before.
onClick("#reset", () => setMoves([], "pushState"));
onClick("#onward", () => view.guide.onward && open(view.guide.onward.fragment, "pushState"));
onClick("#show", () => {
  playing = true;
  return change({ moves: view.guide.schedule[0] }, "pushState");
});
onClick("#intact", () => {
  if (!view.guide.intact) return;
  playing = false;
  const [repaired, moves] = [situation.get("broken"), view.guide.intact.join(".")];
  return change({ broken: "", lesson: "intact", repaired, moves }, "pushState");
});
$("#rules").onchange = ({ target: { value } }) => {
  enqueue(() => open(value && `broken=${value}`, "pushState"));
};

// A presenter's remote control sends PageDown and PageUp.
const STEPS = { ArrowRight: next, PageDown: next, ArrowLeft: back, PageUp: back };

document.onkeydown = (event) => {
  const { key, target } = event;
  if (event.altKey || event.ctrlKey || event.metaKey || event.shiftKey) return;
  if (target.matches("input") && key.startsWith("Arrow")) return;
  // On a closed menu, all these keys would select another rule, and so discard the moves.
  const isOnMenu = target.matches("select");
  if (isOnMenu && ["ArrowUp", "ArrowDown", "Home", "End"].includes(key) && target.showPicker) {
    event.preventDefault();
    target.showPicker();
  } else if (key in STEPS && (isOnMenu || pending || view?.guide.schedule.length)) {
    event.preventDefault();
    enqueue(() => view && STEPS[key]());
  }
};

window.onhashchange = ({ newURL }) => {
  enqueue(() => open(situationOf(newURL), "replaceState"));
};
new ResizeObserver(() => view && showLatest()).observe($("#history"));
enqueue(() => open(situationOf(location.href)));
