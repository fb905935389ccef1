/* Lookups in plans, and the two ways to end a pass without a result. */
#include "native.h"

/* The general path converts the value, and words any error. */
Status decline(void) {
    PyErr_SetString(PyExc_ValueError, "declined");
    return FAILED;
}

/* The Python pass converts the value, since it releases the GIL and the watchdog can abort it. */
Status decline_as_too_large(void) {
    PyErr_SetNone(PyExc_BufferError);
    return FAILED;
}

/* The result is owned, because `members` may be cleared while it is in use. */
PyObject *member_of(PyObject *members, PyObject *value) {
    PyObject *kind = Py_NewRef((PyObject *)Py_TYPE(value));
    PyObject *member = Py_XNewRef(PyDict_GetItemWithError(members, kind));
    if (!member && !PyErr_Occurred())
        member = PyObject_GetItem(members, kind); /* This calls `__missing__`. */
    Py_DECREF(kind);
    return member;
}

/* Return the borrowed plan for the value of a string key. In a `TypedDict`, a key may have its own. */
PyObject *plan_of_entry(PyObject *member, PyObject *key) {
    PyObject *fields = AT(member, MEMBER_FIELDS);
    PyObject *own = fields == Py_None ? NULL : PyDict_GetItem(fields, key);
    return own ? own : AT(member, MEMBER_ITEMS);
}

Status check_required_keys(PyObject *member, PyObject *map) {
    PyObject *required = AT(member, MEMBER_REQUIRED);
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(required); at++) {
        int is_present = PyDict_Contains(map, AT(required, at));
        if (is_present != 1)
            return is_present < 0 ? FAILED : decline();
    }
    return DONE;
}
