/* The keyboard's focus. If the focused element disappears, a browser drops the focus, and the user loses their place. */

let trail = []; // the element of the open tab that had the focus last, and then its ancestors

const isUsable = (e) => e.checkVisibility() && !e.disabled;

/** Give any element the focus, without making it a stop for the Tab key. */
const focusOn = (e) => {
  if (!e.matches("a, button, input, select, summary, [tabindex]")) {
    e.tabIndex = -1;
    e.addEventListener("blur", () => document.activeElement !== e && e.removeAttribute("tabindex"));
  }
  e.focus({ preventScroll: true });
};

/** Take the user to an element: focus it, and scroll if it is off the screen. */
export const reveal = (e) => {
  focusOn(e);
  e.scrollIntoView({ block: "nearest" });
};

export const isFocusLost = () => document.activeElement === document.body || !isUsable(document.activeElement);

/** If the focused element was removed, hidden or disabled, focus its nearest ancestor that remains. */
export const rescueFocus = () => {
  if (!trail.length || isUsable(trail[0]) || !isFocusLost() || document.querySelector("dialog[open]")) return;
  focusOn(trail.find(isUsable));
};

// A dialog keeps the trail, because the focus returns to the button that has opened it.
addEventListener("focusin", (event) => {
  if (!event.target.closest?.("dialog")) trail = event.composedPath().filter((e) => e.closest?.("main"));
});
addEventListener("pointerdown", ({ target }) => {
  if (!target.closest("dialog") && target !== document.activeElement) trail = [];
});
