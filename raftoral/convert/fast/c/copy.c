/* Copies a value, as `copies.py` does. The delegate shares the memo, and may thereby change an unfinished copy. */
#include "native.h"

enum { COPY_DEPTH_MAX = 100, COPY_PARTS_MAX = 250000 };

typedef struct {
    PyObject *members;
    PyObject *memo; /* As that of `copy.deepcopy`: each copy by the address of its original. */
    PyObject *delegate;
    Py_ssize_t parts;
} Copier;

static PyObject *copy_value(Copier *copier, PyObject *value, int depth);

static inline bool is_scalar(PyObject *value) {
    return PyUnicode_CheckExact(value) || PyLong_CheckExact(value) || PyFloat_CheckExact(value)
           || PyBool_Check(value) || value == Py_None;
}

/* Start with a shallow copy, and replace the items that are not scalars. */
static PyObject *copy_list(Copier *copier, PyObject *value, PyObject *address, int depth) {
    PyObject *copy = PyList_GetSlice(value, 0, PY_SSIZE_T_MAX);
    if (copy && PyDict_SetItem(copier->memo, address, copy) < 0)
        Py_CLEAR(copy);
    for (Py_ssize_t at = 0; copy && at < PyList_GET_SIZE(copy); at++) {
        PyObject *item = PyList_GET_ITEM(copy, at); /* Borrowed until `copy_value` owns it. */
        if (is_scalar(item))
            continue;
        PyObject *copied = copy_value(copier, item, depth + 1);
        if (!copied || PyList_SetItem(copy, at, copied) < 0) /* This steals `copied`, even if it fails. */
            Py_CLEAR(copy);
    }
    return copy;
}

static bool has_scalar_keys(PyObject *map) {
    Py_ssize_t position = 0;
    PyObject *key;
    while (PyDict_Next(map, &position, &key, NULL))
        if (!is_scalar(key))
            return false;
    return true;
}

/* Like `copy_list`. A dict with other keys than scalars is unusual. */
static PyObject *copy_map(Copier *copier, PyObject *value, PyObject *address, int depth) {
    PyObject *copy = PyDict_Copy(value);
    if (copy && (!has_scalar_keys(copy) || PyDict_SetItem(copier->memo, address, copy) < 0))
        Py_CLEAR(copy);
    Py_ssize_t position = 0;
    PyObject *key;
    PyObject *item; /* Borrowed until `copy_value` owns it. */
    while (copy && PyDict_Next(copy, &position, &key, &item)) {
        if (is_scalar(item))
            continue;
        Py_INCREF(key);
        PyObject *copied = copy_value(copier, item, depth + 1);
        if (!copied || PyDict_SetItem(copy, key, copied) < 0)
            Py_CLEAR(copy);
        Py_XDECREF(copied);
        Py_DECREF(key);
    }
    return copy;
}

/* Open a row with copies of an object's fields. */
static Status copy_fields(Copier *copier, PyObject *record, PyObject *value, int depth, Row *row) {
    TRY(take_apart(record, value, row));
    if (row->fields_set) {
        TRY(require_empty_slot(record, SLOT_PRIVATE, value));
        Py_SETREF(row->fields_set, PySet_New(row->fields_set));
        if (!row->fields_set)
            return FAILED;
    }
    for (Py_ssize_t at = 0; at < row->count; at++) {
        Entry *field = &row->entries[at];
        if (is_scalar(field->value))
            continue;
        PyObject *copied = copy_value(copier, field->value, depth + 1);
        if (!copied)
            return FAILED;
        Py_SETREF(field->value, copied);
    }
    return DONE;
}

static PyObject *copy_record(Copier *copier, PyObject *record, PyObject *value, PyObject *address, int depth) {
    Row row;
    PyObject *copy = copy_fields(copier, record, value, depth, &row) == DONE ? build(record, &row) : NULL;
    /* If a field leads back to the object, it has been copied meanwhile. */
    if (copy)
        Py_SETREF(copy, Py_XNewRef(PyDict_SetDefault(copier->memo, address, copy)));
    close_row(&row);
    return copy;
}

static PyObject *copy_container(Copier *copier, PyObject *member, PyObject *value, PyObject *address, int depth) {
    PyObject *known = Py_XNewRef(PyDict_GetItemWithError(copier->memo, address));
    if (known || PyErr_Occurred())
        return known;
    long how = number_at(member, MEMBER_HOW);
    if (how == LIST)
        return copy_list(copier, value, address, depth);
    if (how == MAP)
        return copy_map(copier, value, address, depth);
    return copy_record(copier, AT(member, MEMBER_RECORD), value, address, depth);
}

static PyObject *copy_member(Copier *copier, PyObject *member, PyObject *value, int depth) {
    long how = number_at(member, MEMBER_HOW);
    if (how == KEEP)
        return Py_NewRef(value);
    if (how != CALL && depth < COPY_DEPTH_MAX) {
        PyObject *address = PyLong_FromVoidPtr(value);
        PyObject *copy = address ? copy_container(copier, member, value, address, depth) : NULL;
        Py_XDECREF(address);
        if (copy || PyErr_Occurred())
            return copy;
    }
    return PyObject_CallFunctionObjArgs(copier->delegate, AT(member, MEMBER_CONVERT), value, copier->memo, NULL);
}

/* Returns NULL only with an exception. It owns `value` meanwhile, so that may be borrowed from a container. */
static PyObject *copy_value(Copier *copier, PyObject *value, int depth) {
    copier->parts++;
    if (copier->parts > COPY_PARTS_MAX) {
        decline_as_too_large();
        return NULL;
    }
    Py_INCREF(value);
    PyObject *member = member_of(copier->members, value);
    PyObject *copy = member ? copy_member(copier, member, value, depth) : NULL;
    Py_XDECREF(member);
    Py_DECREF(value);
    return copy;
}

PyObject *native_copy(PyObject *Py_UNUSED(module), PyObject *arguments) {
    PyObject *plan;
    PyObject *value;
    Copier copier = {0};
    if (!PyArg_ParseTuple(arguments, "O!OO", &PyTuple_Type, &plan, &value, &copier.delegate))
        return NULL;
    copier.members = AT(plan, PLAN_MEMBERS);
    copier.memo = PyDict_New();
    PyObject *copy = copier.memo ? copy_value(&copier, value, 0) : NULL;
    Py_XDECREF(copier.memo);
    return copy;
}
