// On a phone, the links in the header are tabs, and only the sections of the current tab are shown.

const links = document.querySelectorAll("nav a");

function open(tab) {
  for (const link of links) link.ariaCurrent = link.dataset.opens === tab ? "page" : null;
  for (const section of document.querySelectorAll("[data-tab]")) section.classList.toggle("other-tab", section.dataset.tab !== tab);
}

export function startTabs() {
  for (const link of links) {
    link.onclick = (event) => {
      open(link.dataset.opens);
      // The style sheet hides the other tabs only on a phone. Elsewhere, the link scrolls to its section.
      if (getComputedStyle(document.querySelector(".other-tab:not([hidden])")).display !== "none") return;
      event.preventDefault();
      scrollTo(0, 0);
    };
  }
  open("overview");
}
