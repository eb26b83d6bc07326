"use strict";
// The marks of a reviewer, with their buttons, keys and saving. The report and the clips' pages share this script.
//
// Every mark that is given gets an ID of its own, and to take a mark back is to withdraw its ID. The dataset records the
// IDs that it has seen, so each change acts once, and a page cannot withdraw a mark that it never showed.
// A mark also names the labels that its page showed, because `keep` approves only these.
// curate/verdicts/reviews.py applies the saved file by the same rules.
const Marks = (() => {
  // Chromium can give a page from disk an empty storage that keeps nothing, if it asks before the browser has registered
  // the page. An answer to another request shows that this has happened. Use no storage, and call no `start`, before it.
  const ready = Promise.allSettled([navigator.locks?.query()]);
  // A button that kept the focus after a click would be pressed again by Space or Enter.
  addEventListener("click", ({ target, detail }) => { if (detail) target.closest("button")?.blur(); });

  const bar = document.getElementById("reviews");
  if (!bar) return { ready, start() {}, of: () => [], storedOf: () => [], isChanged: () => false };  // the page belongs to no curated dataset

  const stored = JSON.parse(document.getElementById("stored-reviews").textContent);
  const storedIds = new Set(stored.ids), storedWithdrawn = new Set(stored.withdrawn);
  // The page does not say where the dataset is, because it may be handed on. Its own address does.
  const folder = new URL(bar.dataset.folder, location);
  // A copy of a dataset folder has the same ID, and a new dataset can have the place of an old one.
  const prefix = `worldreel ${stored.dataset} ${folder.pathname} `;
  const unstored = new Map();  // the changes that the browser refused to keep
  let added = [], withdrawn = [], changedClips = new Set(), marksByClip = new Map();

  // Each change has an entry of its own in the browser's storage, so that no tab overwrites those of another.
  function record(id, change) {
    unstored.delete(id);
    try {
      if (change) localStorage.setItem(prefix + id, JSON.stringify(change));
      else localStorage.removeItem(prefix + id);
    } catch {
      if (change) unstored.set(id, change);
      onbeforeunload = (event) => event.preventDefault();  // until they are saved, the changes live only in this page
    }
  }

  function readChanges() {
    const changes = new Map();
    try {
      for (const key of Object.keys(localStorage).filter((key) => key.startsWith(prefix))) {
        changes.set(key.slice(prefix.length), JSON.parse(localStorage.getItem(key)));
      }
    } catch { /* a browser that keeps nothing still saves the file */ }
    return [...new Map([...changes, ...unstored])].sort().map(([id, change]) => ({ id, ...change }));
  }

  // Finds the changes that the dataset has not applied, and the marks that each clip has with them.
  function load() {
    const changes = readChanges().filter(({ id }) => !storedWithdrawn.has(id));
    added = changes.filter(({ id, mark }) => mark && !storedIds.has(id));
    withdrawn = changes.filter(({ mark }) => !mark);
    changedClips = new Set([...added, ...withdrawn].map(({ clip }) => clip));

    const withdrawnIds = new Set(withdrawn.map(({ id }) => id)), isKeep = ({ mark }) => mark === "keep";
    const kept = stored.marks.filter(({ id }) => !withdrawnIds.has(id));
    marksByClip = new Map();
    for (const given of [...kept, ...added.filter((given) => !isKeep(given)), ...added.filter(isKeep)]) {
      const others = marksByClip.get(given.clip) ?? [];
      if (others.every((other) => isKeep(other) === isKeep(given))) marksByClip.set(given.clip, [...others, given]);
    }
  }

  const names = (marks = []) => [...new Set(marks.map(({ mark }) => mark))];
  const of = (clip) => names(marksByClip.get(clip));
  const storedOf = (clip) => names(stored.marks.filter((given) => given.clip === clip));
  const isChanged = (clip) => changedClips.has(clip);

  // Wrong labels go together. So do the stored marks, in which a written file can have added one to a `drop`.
  const goTogether = (clip, marks) => marks.every((mark) => mark.startsWith("wrong ")) || marks.every((mark) => storedOf(clip).includes(mark));

  const hasOldLabels = (given) => added.includes(given) && given.labels !== stored.labels[given.clip];
  const hasLapsed = (given) => given.mark === "keep" && hasOldLabels(given);

  // The reviews that a clip's marks have replaced, the latest last. A `keep` among them lapses with the labels that it approved.
  function recall(clip) {
    const given = marksByClip.get(clip)?.find(({ earlier }) => earlier?.length);
    return given?.earlier.map((marks) => marks.filter((mark) => !(hasOldLabels(given) && mark === "keep"))) ?? [];
  }

  // Gives a mark, or takes it back if the clip is shown with it. A mark that does not go with the clip's others replaces
  // them. Until it is applied, it remembers the `earlier` reviews, so that a second press undoes the first.
  function toggle(clip, mark) {
    const shown = of(clip), others = shown.filter((other) => other !== mark);
    const earlier = recall(clip);
    if (shown.includes(mark) && others.length) setMarks(clip, others, earlier);
    else if (shown.includes(mark)) setMarks(clip, earlier.at(-1) ?? [], earlier.slice(0, -1));
    else if (!shown.length || goTogether(clip, [...shown, mark])) setMarks(clip, [...shown, mark], earlier);
    else setMarks(clip, [mark], [...earlier, names(marksByClip.get(clip).filter((given) => !hasLapsed(given)))]);
  }

  // A change that is in no file yet is simply deleted. One that was saved may be applied, so another change must undo it.
  function setMarks(clip, wanted, earlier) {
    const shown = marksByClip.get(clip) ?? [];
    const overruled = added.filter((given) => given.clip === clip && !shown.includes(given));
    const unsaved = new Set(readChanges().filter((change) => change.isUnsaved).map(({ id }) => id));
    for (const { id } of [...shown.filter(({ mark }) => !wanted.includes(mark)), ...overruled]) {
      record(id, unsaved.has(id) ? null : { clip, isUnsaved: true });
    }
    for (const mark of wanted.filter((mark) => !of(clip).includes(mark))) {
      const restored = stored.marks.filter((given) => given.clip === clip && given.mark === mark && unsaved.has(given.id));
      for (const given of restored) {
        record(given.id, null);
        given.earlier = earlier;  // only while this page is open, because the clip has no change to store
      }
      if (!restored.length) record(newId(), { clip, mark, labels: stored.labels[clip], earlier, isUnsaved: true });
    }
    show();
  }

  function newId() {
    return Array.from(crypto.getRandomValues(new Uint8Array(8)), (byte) => byte.toString(16).padStart(2, "0")).join("");
  }

  function show() {
    load();
    for (const group of document.querySelectorAll(".marks")) {
      const { clip } = group.dataset;
      group.classList.toggle("changed", isChanged(clip));
      for (const button of group.querySelectorAll("button")) button.ariaPressed = String(of(clip).includes(button.dataset.mark));
    }
    bar.hidden = !changedClips.size;
    bar.querySelector("output").textContent = `${changedClips.size} ${changedClips.size === 1 ? "clip" : "clips"} changed`;
    document.dispatchEvent(new Event("marks"));
  }

  function fileText() {
    const marks = added.map(({ id, clip, mark, labels }) => ({ id, clip, mark, labels }));
    return JSON.stringify({ dataset: stored.dataset, marks, withdrawn: withdrawn.map(({ id }) => id) }, null, 1);
  }

  // The file holds all changes that the dataset has not applied, so it makes all earlier files unnecessary.
  function save() {
    show();
    for (const { id, isUnsaved, ...change } of [...added, ...withdrawn]) record(id, change);
    onbeforeunload = null;
    const link = document.createElement("a");
    link.href = URL.createObjectURL(new Blob([fileText()], { type: "application/json" }));
    link.download = "reviews.json";
    link.click();
  }

  // `current` returns the element around the buttons that a key presses, if any.
  function start({ current }) {
    const press = (button) => toggle(button.closest(".marks").dataset.clip, button.dataset.mark);
    addEventListener("click", ({ target }) => { if (target.matches(".marks button")) press(target); });
    addEventListener("keydown", (event) => {
      if (event.ctrlKey || event.metaKey || event.altKey || event.repeat || event.defaultPrevented) return;
      if (event.target.matches?.("select, textarea, input:not([type=range], [type=radio], [type=checkbox])")) return;
      const key = event.key.toLowerCase();
      const button = [...(current()?.querySelectorAll(".marks button") ?? [])].find(({ dataset }) => dataset.key === key);
      if (button) press(button);
      else if (key === "s" && !bar.hidden) save();
      else return;
      event.preventDefault();
    });
    bar.querySelector("button").onclick = save;

    addEventListener("storage", show);
    addEventListener("pageshow", show);  // Back can restore a page that missed the changes of others
    if (location.protocol === "file:") {
      const path = decodeURIComponent(folder.pathname).slice(0, -1);
      const quoted = /^[\w./-]+$/.test(path) ? path : `'${path.replaceAll("'", "'\\''")}'`;
      for (const span of document.querySelectorAll(".folder")) span.textContent = quoted;
    }
    show();
  }

  return { ready, start, of, storedOf, isChanged };
})();
